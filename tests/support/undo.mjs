// An application for the tests of restores: `node undo.mjs PORT PACKAGE`.
// Each line of input is the body of an async function; its result is printed as JSON.
import { createRequire } from 'node:module';
import { createInterface } from 'node:readline';

const [port, name] = process.argv.slice(2);
const folder = name === 'bullmq' ? '../../examples/bullmq' : '../bullmq';
const library = createRequire(new URL(`${folder}/package.json`, import.meta.url))(name);
const connection = { host: '127.0.0.1', port: Number(port), maxRetriesPerRequest: null };
const isBull = !library.Worker;
const flows = isBull ? undefined : new library.FlowProducer({ connection });
const opened = {};
const queue = (one) =>
  (opened[one] ??= isBull ? new library(one, { redis: connection }) : new library.Queue(one, { connection }));

// The ledger: every job has a serial number, which is noted when it is acknowledged and when it runs.
const ledger = { added: {}, ran: {} };
const workers = [];
const producers = [];
let serial = 0;
let isProducing = true;

const note = (book, one, number) => (book[one] ??= []).push(number);

async function add(one, opts = {}) {
  const number = ++serial;
  const job = await queue(one).add('job', { number, at: '2026-01-05T14:25:03Z' }, opts);
  note(ledger.added, one, number);
  return job;
}

async function addFlow(one, childQueue = one) {
  const node = (queueName, children) => ({ name: 'job', queueName, data: { number: ++serial }, children });
  const noteAll = (job) => [note(ledger.added, job.queueName, job.data.number), job.children?.map(noteAll)];
  const root = node(one, [node(childQueue), node(childQueue, [node(childQueue), node(childQueue)])]);
  await flows.add(root);
  noteAll(root);
}

function schedule(one, every) {
  if (queue(one).upsertJobScheduler) return queue(one).upsertJobScheduler('tick', { every }, { name: 'tick' });
  return queue(one).add('tick', {}, { repeat: { every } });
}

function work(one, ms = 0) {
  const processor = async (job) => {
    note(ledger.ran, one, job.data.number ?? job.id);
    await new Promise((resolve) => setTimeout(resolve, ms));
    return 1;
  };
  const worker = new library.Worker(one, processor, { connection, concurrency: 2 });
  worker.on('error', () => {}); // a job that was deleted while it ran cannot be finished
  workers.push(worker);
}

function produce(one, pause = 15) {
  const loop = async () => {
    while (isProducing) {
      await add(one, { removeOnComplete: serial % 2 ? true : 20 });
      await new Promise((resolve) => setTimeout(resolve, pause));
    }
  };
  producers.push(loop());
}

async function stopProducing() {
  isProducing = false;
  await Promise.all(producers);
}

// A job in every state that the release has, a flow and a scheduler.
async function fill(one) {
  for (const fails of [false, true]) {
    await add(one);
    const worker = isBull ? queue(one) : new library.Worker(one, null, { connection });
    const job = await worker.getNextJob('token');
    await job.log('a line');
    if (fails) await job.moveToFailed(new Error('no route'), isBull || 'token');
    else await job.moveToCompleted('done', isBull || 'token', isBull);
    if (!isBull) await worker.close();
  }
  for (const opts of [{}, {}, { lifo: true }, { jobId: 'order-7' }, { priority: 3 }, { delay: 3600000 }]) {
    await add(one, opts);
  }
  await add(one, { deduplication: { id: 'once' } });
  if (flows) await addFlow(one);
  await queue(one).setGlobalConcurrency?.(4);
  await schedule(one, 3600000);
}

for await (const line of createInterface({ input: process.stdin })) {
  console.log(JSON.stringify((await eval(`(async () => { ${line} })()`)) ?? null));
}
process.exit(0);
