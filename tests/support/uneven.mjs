// Queues of BullMQ and Bull with large values at seeded places: `node uneven.mjs PORT SEED`.
import { createRequire } from 'node:module';
import { setTimeout as sleep } from 'node:timers/promises';

const connection = { host: '127.0.0.1', port: Number(process.argv[2]) };
const { FlowProducer, Queue, Worker } = createRequire(new URL('../../examples/bullmq/package.json', import.meta.url))('bullmq');
const Bull = createRequire(new URL('../bullmq/package.json', import.meta.url))('bull');
const DAY = 86_400_000;

let state = 7919 * Number(process.argv[3]) + 1;
const random = () => (state = (state * 48271) % 2147483647) / 2147483647;
const times = (count, make) => Array.from({ length: count }, make);

// Most are short, some are long, and a few are longer than the free memory of a test.
function value() {
  const draw = random();
  const length = draw < 0.015 ? 5e6 : draw < 0.2 ? 1e5 + 3e5 * random() : 20;
  return 'value '.repeat(length / 6);
}

async function run(job) {
  for (const line of times(random() < 0.1 ? 12 : 0, value)) await job.log(line);
  if (random() < 0.2) await job.updateProgress?.({ text: value() });
  if (random() < 0.4) throw new Error(value());
  return value();
}

const mails = new Queue('mails', { connection });
await mails.addBulk(times(300, () => ({ name: 'mail', data: {}, opts: { delay: DAY } })));

const reports = new Queue('reports', { connection });
await reports.addBulk(times(50, () => ({ name: 'report', data: value(), opts: { removeOnComplete: random() < 0.5 } })));
const children = times(25, () => ({ name: 'part', queueName: 'reports' }));
await new FlowProducer({ connection }).add({ name: 'whole', queueName: 'parents', children });
const worker = new Worker('reports', run, { connection });
while (await reports.getJobCountByTypes('wait', 'active')) await sleep(20);
await worker.close();
await reports.addBulk(times(30, () => ({ name: 'report', data: value(), opts: { note: value() } })));
await reports.addBulk(times(20, () => ({ name: 'named '.repeat(40_000), data: {}, opts: { delay: DAY } })));
for (const name of ['a', 'b', 'c']) await reports.upsertJobScheduler(name, { pattern: '0 0 1 1 *' }, { data: value() });

const legacy = new Bull('legacy', { redis: connection });
await legacy.addBulk(times(20, () => ({ data: value() })));
legacy.process(run);
while ((await legacy.getCompletedCount()) + (await legacy.getFailedCount()) < 20) await sleep(20);
await legacy.close();
process.exit();
