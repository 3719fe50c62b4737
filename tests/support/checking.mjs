// Drives a release of BullMQ or Bull for queue_repairs.py: `node checking.mjs PORT PACKAGE TASK`.
import { createRequire } from 'node:module';

const [port, name, task] = process.argv.slice(2);
const library = createRequire(new URL('../bullmq/package.json', import.meta.url))(name);
const connection = { host: '127.0.0.1', port: Number(port), maxRetriesPerRequest: null };
const isBull = !library.Worker;
const open = (queue) => (isBull ? new library(queue, { redis: connection }) : new library.Queue(queue, { connection }));
const until = async (isDone) => {
  while (!(await isDone())) await new Promise((resolve) => setTimeout(resolve, 20));
};

const tasks = {
  async fill() {
    const mails = open('mails');
    const worker = isBull ? mails : new library.Worker('mails', null, { connection });
    for (const jobId of ['done', 'logged', 'dangling']) {
      await mails.add(jobId, {}, { jobId });
      const job = await worker.getNextJob('token');
      await job.log('a line');
      await job.moveToCompleted('result', isBull || 'token', isBull);
    }
    await (await mails.add('removed', {}, { jobId: 'removed' })).remove();
    for (const jobId of ['gone', 'lost', 'twice']) await mails.add(jobId, {}, { jobId });
    await mails.add('first', {}, { jobId: 'deduplicated', deduplication: { id: 'user' } });
    if (mails.upsertJobScheduler) await mails.upsertJobScheduler('tick', { pattern: '* * * * * *' }, { name: 'tick' });
    else await mails.add('tick', {}, { repeat: { every: 86400000 } });
  },

  // Prints the name of each job that runs, until none waits and a scheduler has fired twice.
  async work() {
    const mails = open('mails');
    await mails.add('again', {}, { deduplication: { id: 'user' } });
    let ticks = mails.upsertJobScheduler ? 0 : 2;
    const report = async (job) => {
      ticks += job.name === 'tick';
      console.log(job.name);
    };
    if (isBull) mails.process('*', report);
    else new library.Worker('mails', report, { connection });
    await until(async () => {
      const { waiting, active } = await mails.getJobCounts('waiting', 'active');
      return ticks >= 2 && waiting + active === 0;
    });
  },

  async repeatable() {
    await open('mails').add('tick', { n: 7 }, { repeat: { every: 300 } });
  },

  async tenants() {
    for (const jobId of ['north', 'south']) {
      const repeat = { [isBull ? 'cron' : 'pattern']: '0 3 * * *' };
      await open('mails').add('sync', {}, { jobId, repeat });
    }
  },

  // Prints a value from the data of three jobs.
  async ticks() {
    let ticks = 0;
    const report = async (job) => console.log(job.data.n) ?? ticks++;
    if (isBull) open('mails').process('*', report);
    else new library.Worker('mails', report, { connection });
    await until(() => ticks >= 3);
  },

  // Five parents with a child each under another prefix; one child completes and one fails.
  async flows() {
    const producer = new library.FlowProducer({ connection });
    for (const kind of ['completed', 'failed', 'gone', 'empty', 'sound']) {
      const child = { name: kind, queueName: 'parts', prefix: 'other', opts: { jobId: `${kind}-child` } };
      await producer.add({ name: kind, queueName: 'reports', opts: { jobId: `${kind}-parent` }, children: [child] });
    }
    await open('reports').getJobCounts();
    const worker = new library.Worker('parts', null, { connection, prefix: 'other' });
    await (await worker.getNextJob('token')).moveToCompleted('result', 'token', false);
    await (await worker.getNextJob('token')).moveToFailed(new Error('bad input'), 'token', false);
  },

  // Prints the name of each parent that runs, and how many results it got.
  async parents() {
    const reports = open('reports');
    const report = async (job) => console.log(job.name, Object.keys(await job.getChildrenValues()).length);
    new library.Worker('reports', report, { connection });
    await until(async () => (await reports.getCompletedCount()) === 4);
  },

  // Two jobs from each producer: staging with a keyPrefix, then production with one or with none.
  async environments(keyPrefix = 'prod:') {
    for (const [env, prefix] of [['staging', 'staging:'], ['prod', keyPrefix]]) {
      const mails = new library.Queue('mails', { connection: { ...connection, keyPrefix: prefix } });
      for (let n = 0; n < 2; n++) await mails.add('mail', { env });
    }
  },
  unprefixed: () => tasks.environments(''),

  // A repeatable that reaches its limit, and whose jobs are removed.
  async limited() {
    const mails = open('mails');
    let runs = 0;
    if (isBull) mails.process('*', async () => {}), mails.on('completed', () => runs++);
    else new library.Worker('mails', async () => {}, { connection }).on('completed', () => runs++);
    await mails.add('tick', {}, { repeat: { every: 200, limit: 2 }, removeOnComplete: true });
    await until(() => runs === 2);
  },

  async prefixed() {
    const mails = new library.Queue('mails', { connection: { ...connection, keyPrefix: 'shop:' } });
    for (let n = 0; n < 3; n++) await mails.add('mail', { n });
  },
};

await tasks[task]();
process.exit(0);
