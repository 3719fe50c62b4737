// Fills healthy queues with awkward names for test_queue_names.py: `node naming.mjs PORT PACKAGE`.
// Each line of stdin is a list of queues; a line of stdout says how many steps the library accepted.
import { createRequire } from 'node:module';
import { createInterface } from 'node:readline';

const [port, name] = process.argv.slice(2);
const library = createRequire(new URL('../bullmq/package.json', import.meta.url))(name);
const connection = { host: '127.0.0.1', port: Number(port), maxRetriesPerRequest: null };
const isBull = !library.Worker;
const YEARLY = '0 3 1 7 *';

async function fill({ queue: queueName, steps }) {
  const queue = isBull ? new library(queueName, { redis: connection }) : new library.Queue(queueName, { connection });
  const worker = isBull ? queue : new library.Worker(queueName, null, { connection });
  const flows = isBull ? null : new library.FlowProducer({ connection });
  const add = (jobId, options) => queue.add('job', {}, { jobId, ...options });
  const run = async (id, finish) => {
    await add(id, { lifo: true });
    const job = await worker.getNextJob('token');
    await job.log('a line');
    await finish(job);
  };
  const actions = {
    waiting: async (id) => (await add(id)).log('a line'),
    delayed: (id) => add(id, { delay: 3_600_000 }),
    completed: (id) => run(id, (job) => job.moveToCompleted('result', isBull || 'token', isBull)),
    failed: (id) => run(id, (job) => job.moveToFailed(new Error('bad input'), isBull || 'token', false)),
    removed: async (id) => (await add(id, { delay: 3_600_000 })).remove(),
    deduplicated: (id) => add(undefined, { deduplication: { id } }),
    throttled: (id) => add(undefined, { deduplication: { id, ttl: 3_600_000 } }),
    scheduler: (id) =>
      queue.upsertJobScheduler
        ? queue.upsertJobScheduler(id, { pattern: YEARLY }, { data: { id } })
        : queue.add(id, { id }, { repeat: isBull ? { cron: YEARLY } : { pattern: YEARLY } }),
    parent: async (jobId) => {
      const children = [1, 2].map(() => ({ name: 'child', queueName, opts: { lifo: true } }));
      await flows.add({ name: 'parent', queueName, opts: { jobId }, children });
      await (await worker.getNextJob('token')).moveToCompleted('result', 'token', false);
    },
  };
  let accepted = 0;
  for (const [action, id] of steps) {
    if (action === 'parent' && isBull) continue;
    try {
      await actions[action](id);
      accepted++;
    } catch (error) {
      if (!/Custom Ids? cannot|JobId cannot/.test(error.message)) throw error;
    }
  }
  await Promise.all([...new Set([queue, worker, flows])].map((one) => one?.close()));
  return accepted;
}

for await (const line of createInterface({ input: process.stdin })) {
  let accepted = 0;
  for (const queue of JSON.parse(line)) accepted += await fill(queue);
  console.log(accepted);
}
process.exit(0);
