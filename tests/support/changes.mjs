// Fills two queues alike, for each change and for a queue that is paused or not, and lets a release of
// BullMQ change one of them, for test_queue_changes.py: `node changes.mjs PORT PACKAGE`.
import { createRequire } from 'node:module';

const [port, name] = process.argv.slice(2);
const folder = name === 'bullmq' ? '../../examples/bullmq' : '../bullmq';
const library = createRequire(new URL(`${folder}/package.json`, import.meta.url))(name);
const connection = { host: '127.0.0.1', port: Number(port), maxRetriesPerRequest: null };
const isBull = name === 'bull';
const { FlowProducer, Queue, Worker } = library;
const flows = isBull ? undefined : new FlowProducer({ connection });

async function wait(queue) {
  await queue.add('job', {}, { jobId: 'waits' });
  await queue.add('job', {}, { jobId: 'follows' });
  await queue.add('job', {}, { jobId: 'first', lifo: true });
  await queue.add('job', {}, { jobId: 'minor', priority: 9 });
  await queue.add('job', {}, { jobId: 'major', priority: 2 });
}

// The same without flows and deduplication, which Bull 3 does not know.
async function fillBull(queue) {
  const finish = async (jobId, fails, opts = {}) => {
    await queue.add('job', { jobId }, { jobId, ...opts });
    const job = await queue.getNextJob();
    if (fails) await job.moveToFailed(new Error('no route'));
    else await job.moveToCompleted('done', false, true);
  };
  await finish('done-1', false);
  await finish('done-2', false);
  await finish('failed-1', true);
  await finish('failed-2', true, { lifo: true });
  await finish('failed-3', true, { priority: 7 });
  await queue.add('job', {}, { jobId: 'late-1', delay: 3_600_000 });
  await queue.add('job', {}, { jobId: 'late-2', delay: 7_200_000, priority: 3 });
  await wait(queue);
}

async function fill(queue) {
  const worker = new Worker(queue.name, null, { connection, autorun: false });
  worker.on('error', () => {});
  await worker.waitUntilReady();
  const finish = async (jobId, fails, opts = {}) => {
    await queue.add('job', { jobId }, { jobId, ...opts });
    const job = await worker.getNextJob('token');
    if (fails) await job.moveToFailed(new Error('no route'), 'token', false);
    else await job.moveToCompleted('done', 'token', false);
  };
  await finish('done-1', false);
  await finish('done-2', false, { deduplication: { id: 'one' } });
  await finish('failed-1', true);
  await finish('failed-2', true, { lifo: true });
  await finish('failed-3', true, { priority: 7 });
  // Jobs that fail in the same millisecond are sorted by name, which would put the child first.
  for (const failed = Date.now(); Date.now() === failed;);
  const child = { name: 'child', queueName: queue.name, opts: { jobId: 'child' } };
  await flows.add({ name: 'parent', queueName: queue.name, opts: { jobId: 'parent' }, children: [child] });
  await (await worker.getNextJob('token')).moveToFailed(new Error('no route'), 'token', false);
  await queue.add('job', {}, { jobId: 'late-1', delay: 3_600_000 });
  await queue.add('job', {}, { jobId: 'late-2', delay: 7_200_000, priority: 3 });
  await wait(queue);
  await worker.close(true);
}

const each = (state, change) => async (queue) => {
  for (const job of (await queue.getJobs([state], 0, -1, true))) {
    if (job.id !== 'child') await change(job);
  }
};
const changes = {
  clean: (queue) => (isBull ? queue.clean(0, 'completed') : queue.clean(0, 1000, 'completed')),
  remove: each('failed', (job) => job.remove()),
  cancel: each('delayed', (job) => job.remove()),
  drop: async (queue) => (await queue.getJob('waits')).remove(),
  retry: each('failed', (job) => job.retry('failed')),
  promote: each('delayed', (job) => job.promote()),
  pause: (queue) => queue.pause(),
  resume: (queue) => queue.resume(),
};
for (const [change, run] of Object.entries(changes)) {
  for (const state of ['open', 'paused']) {
    for (const who of ['ours', 'theirs']) {
      const queueName = `${change}-${state}-${who}`;
      const queue = isBull ? new library(queueName, { redis: connection }) : new Queue(queueName, { connection });
      await (isBull ? fillBull : fill)(queue);
      if (state === 'paused') await queue.pause();
      if (who === 'theirs') await run(queue);
      await queue.close();
    }
  }
}
await flows?.close();
process.exit();
