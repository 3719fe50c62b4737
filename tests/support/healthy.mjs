// Keeps healthy queues busy with every feature of a release: `node healthy.mjs PORT PACKAGE`.
// Prints a line once everything runs.
import { createRequire } from 'node:module';

const [port, name] = process.argv.slice(2);
const library = createRequire(new URL('../bullmq/package.json', import.meta.url))(name);
const connection = { host: '127.0.0.1', port: Number(port), maxRetriesPerRequest: null };
const isBull = !library.Worker;
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const prefixOf = (queue) => `${queue === 'parts' ? 'other' : 'bull'}-${name}`;

async function run(job) {
  await job.log('a line');
  await (isBull ? job.progress(50) : job.updateProgress(50));
  await sleep(Math.random() * 20);
  if (job.data.fails) throw new Error('as planned');
  return 1;
}

function open(queue, limiter) {
  const prefix = prefixOf(queue);
  if (isBull) {
    const opened = new library(queue, { redis: { ...connection }, prefix, limiter });
    opened.process('*', 4, run);
    return opened;
  }
  new library.Worker(queue, run, { connection, prefix, limiter, concurrency: 4, metrics: { maxDataPoints: 5 } });
  return new library.Queue(queue, { connection, prefix });
}

const [mails, parts, limited] = [open('mails'), open('parts'), open('limited', { max: 5, duration: 300 })];
const flows = isBull ? undefined : new library.FlowProducer({ connection });
const major = isBull ? 0 : Number(name.split('-')[1] ?? 6);
const retention = [true, 10, isBull ? 5 : { age: 1, count: 20 }];

function schedule(id, repeat) {
  const opts = { removeOnComplete: repeat.limit ? false : 50 };
  if (major > 5 || (major === 5 && id !== 'legacy')) return limited.upsertJobScheduler(id, repeat, { name: id, opts });
  const { pattern, ...rest } = repeat;
  return limited.add(id, {}, { repeat: isBull && pattern ? { cron: pattern, ...rest } : repeat, ...opts });
}

function addFlow(n) {
  const policies = [{}, { failParentOnFailure: true }, { removeDependencyOnFailure: true }, { ignoreDependencyOnFailure: true }];
  const policy = n % (major > 4 ? 4 : major - 1);
  const opts = { removeOnComplete: retention[n % 3], removeOnFail: 10 };
  const node = (queueName, more, fails) => ({
    name: 'step', queueName, prefix: prefixOf(queueName), data: { fails }, opts: { ...opts, ...policies[policy] }, ...more,
  });
  const middle = node('mails', { children: [node('parts'), node('parts', {}, policy > 0)] });
  return flows.add(node('parts', { opts, children: [middle, node('parts')] }));
}

function addJobs(n) {
  const opts = { removeOnComplete: retention[n % 3], removeOnFail: retention[n % 2] };
  const kinds = [
    {}, { lifo: true }, { priority: 1 + (n % 5) }, { delay: 200 }, { jobId: `hot-${n % 3}`, removeOnComplete: true },
    { jobId: `order:${n % 50}:logs` }, { deduplication: { id: `user-${n % 2}` } }, { deduplication: { id: 'hourly', ttl: 500 } },
    { deduplication: { id: 'last', keepLastIfActive: true } }, { debounce: isBull ? { id: 'bull' } : undefined },
  ].filter((kind) => isBull || !('debounce' in kind));
  return Promise.all([
    mails.add('mail', {}, { ...opts, ...kinds[n % kinds.length] }),
    n % 5 || mails.add('mail', { fails: true }, { ...opts, attempts: 2, backoff: 50 }),
    n % 6 || limited.add('slow', {}, opts),
    flows && n % 5 === 2 && addFlow(Math.floor(n / 5)),
  ]);
}

await parts.add('kept', {}); // without any job, Bull's queue would not always be found
await schedule('often', { every: 700 });
await schedule('legacy', { every: 900 });
await schedule('nightly', { pattern: '0 3 * * *', tz: 'Europe/Berlin' });
await schedule('ended', { every: 300, endDate: Date.now() + 1500 });
await mails.setGlobalConcurrency?.(3);
for (let n = 0; ; n++) {
  await addJobs(n);
  if (n % 40 === 10) await parts.pause();
  if (n % 40 === 14) await parts.resume();
  if (n === 40) console.log('busy');
  await sleep(40);
}
