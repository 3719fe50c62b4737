// Drives a release of BullMQ or Bull for test_queue_export.py: `node exporting.mjs PORT PACKAGE TASK`.
import { createRequire } from 'node:module';

const [port, name, task] = process.argv.slice(2);
const folder = name === 'bullmq' ? '../../examples/bullmq' : '../bullmq';
const library = createRequire(new URL(`${folder}/package.json`, import.meta.url))(name);
const connection = { host: '127.0.0.1', port: Number(port), maxRetriesPerRequest: null };
const isBull = name === 'bull';
const open = (queue, prefix = 'bull') =>
  isBull ? new library(queue, { redis: connection, prefix }) : new library.Queue(queue, { connection, prefix });
const flows = isBull ? undefined : new library.FlowProducer({ connection });
const mails = open('mails');

function work(queue, prefix, processor) {
  if (isBull) open(queue, prefix).process('*', 5, processor);
  else new library.Worker(queue, processor, { connection, prefix, concurrency: 5 });
}

// Three levels, over two queues with different prefixes.
function addFlow(opts = {}) {
  const leaf = { name: 'leaf', queueName: 'parts', prefix: 'other', data: {}, opts };
  const middle = { name: 'middle', queueName: 'mails', prefix: 'bull', data: {}, opts, children: [leaf, leaf] };
  return flows.add({ name: 'root', queueName: 'parts', prefix: 'other', data: {}, children: [middle, leaf] });
}

function schedule(every) {
  if (mails.upsertJobScheduler) return mails.upsertJobScheduler('tick', { every }, { name: 'tick' });
  return mails.add('tick', {}, { repeat: { every }, jobId: 'a:b' });
}

const tasks = {
  // A queue with every feature, and a paused one.
  async fill() {
    for (const fails of [false, true]) {
      await mails.add('ended', {});
      const worker = isBull ? mails : new library.Worker('mails', null, { connection });
      const job = await worker.getNextJob('token');
      await job.log('a line');
      if (fails) await job.moveToFailed(new Error('no route'), isBull || 'token');
      else await job.moveToCompleted('done', isBull || 'token', isBull);
    }
    await mails.add('plain', { text: 'é😀\n' }, { deduplication: { id: 'once' } });
    await mails.add('plain', {}, { jobId: 'order:7:logs', deduplication: { id: 'hourly', ttl: 3600000 } });
    await mails.add('plain', {}, { priority: 3 });
    await mails.add('later', {}, { delay: 3600000 });
    if (flows) await addFlow();
    await mails.setGlobalConcurrency?.(4);
    await schedule(200);
    const held = open('held');
    await held.add('plain', {});
    await held.pause();
    process.exit(0);
  },

  // Prints the name of each job that runs, and how many results its children gave.
  async work() {
    const report = async (job) => {
      const results = isBull ? {} : await job.getChildrenValues();
      console.log(job.name, Object.keys(results).length);
      return 1;
    };
    work('mails', 'bull', report);
    work('parts', 'other', report);
  },

  // Moves 600 jobs through all states for ever, while flows come and go and a scheduler fires.
  async churn() {
    const kinds = [{}, { lifo: true }, { priority: 2 }, { backoff: 5 }, { attempts: 1 }, { attempts: 2 }];
    const jobs = Array.from({ length: 600 }, (_, n) => ({
      name: 'stays',
      data: {},
      opts: { jobId: `stays-${n}`, attempts: 1e9, stackTraceLimit: 1, ...kinds[n % kinds.length] },
    }));
    await mails.addBulk(jobs);
    await schedule(50);
    const processor = async (job) => {
      if (job.name === 'stays' && Math.random() < 0.8) throw new Error('again');
      return 1;
    };
    work('mails', 'bull', processor);
    work('parts', 'other', processor);
    console.log('ready');
    for (let round = 0; ; round++) {
      if (flows) await addFlow({ removeOnComplete: round % 2 === 0, lifo: true });
      for (const job of await mails.getJobs(['failed', 'completed'], 0, 30)) {
        if (job?.name === 'stays') await job.retry(job.returnvalue ? 'completed' : 'failed').catch(() => {});
      }
      // Bull 3 retries into `wait` while paused, and loses those jobs when it is resumed.
      if (!isBull && round % 5 === 0) await mails.pause().then(() => mails.resume());
    }
  },
};
await tasks[task]();
