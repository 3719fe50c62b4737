// An application for the tests of partial losses: `node partial.mjs PORT add|work|hold`.
// `work` runs jobs until none is left, and prints the runs that had their data.
import { createRequire } from 'node:module';

const require = createRequire(new URL('../../examples/bullmq/package.json', import.meta.url));
const { FlowProducer, Queue, Worker } = require('bullmq');
const [port, task] = process.argv.slice(2);
const connection = { host: '127.0.0.1', port: Number(port) };
const queues = Object.fromEntries(['orders', 'reports', 'parts'].map((name) => [name, new Queue(name, { connection })]));

async function add() {
  const flows = new FlowProducer({ connection });
  for (let number = 0; number < 6; number++) {
    await queues.orders.add('job', { tag: `plain-${number}` }, { removeOnComplete: number % 2 === 0 });
  }
  for (let number = 0; number < 6; number++) {
    await queues.orders.add('job', { tag: `own-${number}` }, { jobId: `own-${number}` });
    const children = [0, 1].map((part) => ({
      name: 'job',
      queueName: 'parts',
      data: { tag: `part-${number}-${part}` },
      opts: { jobId: `part-${number}-${part}`, removeOnComplete: true },
    }));
    const tag = `report-${number}`;
    await flows.add({ name: 'job', queueName: 'reports', data: { tag }, opts: { jobId: tag }, children });
  }
  for (const [name, removeOnComplete] of [['kept', false], ['removed', true]]) {
    await queues.orders.upsertJobScheduler(name, { every: 3600000 }, { data: { tag: 'tick' }, opts: { removeOnComplete } });
  }
}

async function work() {
  const runs = [];
  const workers = Object.keys(queues).map((name) => new Worker(name, null, { connection }).on('error', () => {}));
  for (let isBusy = true; isBusy; ) {
    isBusy = false;
    for (const worker of workers) {
      const job = await worker.getNextJob('token', { block: false });
      if (!job) continue;
      isBusy = true;
      if (!job.data.tag) {
        await job.moveToFailed(new Error('no data'), 'token', false);
        continue;
      }
      runs.push({ tag: job.data.tag, results: Object.values(await job.getChildrenValues()).sort() });
      await job.moveToCompleted(job.data.tag, 'token', false);
    }
  }
  console.log(JSON.stringify(runs));
}

// Leaves a job active, and another one held back behind it.
async function hold() {
  const options = { deduplication: { id: 'page', keepLastIfActive: true } };
  await queues.orders.add('job', { tag: 'first' }, options);
  await new Worker('orders', null, { connection }).getNextJob('token');
  await new Promise((resolve) => process.stdin.once('data', resolve).once('end', resolve) && console.log('active'));
  await queues.orders.add('job', { tag: 'held' }, options);
}

await { add, work, hold }[task]();
process.exit(0);
