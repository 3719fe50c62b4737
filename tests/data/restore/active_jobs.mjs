// Workers whose jobs run until their kind is written to stdin. Arguments: the port, and packages.
// Each package has a queue of its name. A job that stalls would be failed and deleted.
import { createRequire } from 'node:module';
import { createInterface } from 'node:readline';

const require = createRequire(new URL('../../bullmq/', import.meta.url));
const [port, ...packages] = process.argv.slice(2);
const connection = { host: '127.0.0.1', port: Number(port), retryStrategy: () => 100, maxRetriesPerRequest: null };
const settings = { lockDuration: 4000, lockRenewTime: 500, stalledInterval: 300, maxStalledCount: 0, drainDelay: 1 };
const actions = {};
const released = kind => new Promise(resolve => (actions[kind] = resolve));
const gates = { early: released('early'), late: released('late'), ended: released('ended') };
const adders = {};

for (const name of packages) {
  const library = require(name);
  const onError = error => /Missing (key|lock)/.test(error.message) && console.log('refused', name);
  const run = async job => {
    console.log('started', name, job.data.kind);
    await gates[job.data.kind];
  };
  if (library.Worker) {
    const queue = new library.Queue(name, { connection }).on('error', onError);
    new library.Worker(name, run, { connection, concurrency: 9, ...settings }).on('error', onError);
    adders[name] = (kind, options) => queue.add('job', { kind }, { removeOnFail: true, ...options });
  } else {
    const queue = new library(name, { redis: connection, settings }).on('error', onError);
    queue.on('failed', (_job, error) => onError(error)).process(9, run);
    adders[name] = kind => queue.add({ kind }, { removeOnFail: true });
  }
}

const keepLast = { deduplication: { id: 'sync', keepLastIfActive: true } };
actions.hold = () => adders.bullmq('held', keepLast);
actions.add = kind => Promise.all(packages.map(name => adders[name](kind, name === 'bullmq' && kind === 'late' && keepLast)));
for await (const line of createInterface({ input: process.stdin })) {
  const [action, kind] = line.split(' ');
  await actions[action](kind);
}
