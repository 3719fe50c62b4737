// Steady traffic with a ledger of UUIDs: `node traffic.mjs PORT PACKAGE`.
// Each line of input is a JSON array of an action's name and its arguments; its result is printed as JSON.
import { randomUUID } from 'node:crypto';
import { createRequire } from 'node:module';
import { createInterface } from 'node:readline';
import { setTimeout as sleep } from 'node:timers/promises';

const [port, name] = process.argv.slice(2);
const folder = name === 'bullmq' ? '../../examples/bullmq' : '../bullmq';
const library = createRequire(new URL(`${folder}/package.json`, import.meta.url))(name);
const isBull = !library.Worker;
const connection = { host: '127.0.0.1', port: Number(port), maxRetriesPerRequest: null, retryStrategy: () => 100 };
const settings = { lockDuration: 5000, stalledInterval: 1000, maxStalledCount: 10 };
const ignore = () => {}; // connections break, and a job that was deleted while it ran cannot be finished

const DELAYS = { mails: 0, reminders: 2000, renewals: 86400000 };
const WORKED = ['mails', 'reminders'];

let ledger = { added: [], runs: [] };
let producer;

function open(queueName) {
  if (!isBull) return new library.Queue(queueName, { connection }).on('error', ignore);
  const options = { redis: connection, settings: { ...settings, guardInterval: 1000, retryProcessDelay: 100 } };
  return new library(queueName, options).on('error', ignore);
}

const queues = {};
const queueOf = (queueName) => (queues[queueName] ??= open(queueName));

let flows;

// A parent in `mails` with two children in `reminders`.
async function addFlow() {
  const node = (queueName, children) => {
    const entry = { uuid: randomUUID(), queue: queueName, sent: Date.now() };
    ledger.added.push(entry);
    const opts = { removeOnComplete: true, delay: DELAYS[queueName] };
    return { name: 'job', queueName, data: { uuid: entry.uuid }, opts, children };
  };
  flows ??= new library.FlowProducer({ connection });
  await flows.add(node('mails', [node('reminders'), node('reminders')]));
}

async function add(queueName, count) {
  if (queueName === 'flows') return addFlow();
  const opts = { removeOnComplete: true, delay: DELAYS[queueName] ?? DELAYS.renewals };
  const entries = Array.from({ length: count }, () => ({ uuid: randomUUID(), queue: queueName, sent: Date.now() }));
  ledger.added.push(...entries);
  const jobs = entries.map(({ uuid }) => ({ name: 'job', data: { uuid }, opts }));
  const queue = queueOf(queueName);
  await (count > 1 ? queue.addBulk(jobs) : queue.add('job', jobs[0].data, opts));
  for (const entry of entries) entry.acknowledged = Date.now();
}

function work(queueName) {
  const running = new WeakMap();
  const processor = async (job) => {
    running.set(job, { uuid: job.data.uuid });
    if (job.data.uuid) ledger.runs.push(running.get(job));
  };
  const worker = isBull
    ? queueOf(queueName)
    : new library.Worker(queueName, processor, { connection, concurrency: 20, runRetryDelay: 100, ...settings });
  if (isBull) worker.process('job', 20, processor);
  worker.on('error', ignore).on('completed', (job) => (running.get(job).ended = Date.now()));
}

const pending = new Set();

function track(adding) {
  const promise = adding.catch(ignore).finally(() => pending.delete(promise));
  pending.add(promise);
}

async function held(state) {
  const lists = await Promise.all(Object.values(queues).map((queue) => queue.getJobs([state])));
  return lists.flat().flatMap((job) => job?.data.uuid ?? []);
}

async function unfinished() {
  const states = ['waiting', 'paused', 'active', 'delayed'];
  const counts = await Promise.all(WORKED.map((queueName) => queueOf(queueName).getJobCountByTypes(...states)));
  return counts.reduce((sum, count) => sum + count);
}

const actions = {
  add,
  work: () => WORKED.forEach(work),

  // Adds `rate` jobs a second, to the named queues in turn.
  produce(rate, names) {
    const began = performance.now();
    let count = 0;
    clearInterval(producer);
    producer = setInterval(() => {
      while (count < ((performance.now() - began) * rate) / 1000) track(add(names[count++ % names.length], 1));
    }, 5);
  },

  // Begins to add jobs as fast as it can, `size` at a time.
  burst(queueName, count, size) {
    const addAll = async () => {
      for (let added = 0; added < count; added += size) await add(queueName, size).catch(ignore);
    };
    track(addAll());
  },

  async stop() {
    clearInterval(producer);
    await Promise.all(pending);
  },

  async openQueues(count) {
    for (let number = 0; number < count; number++) await queueOf(`idle-${number}`).add('job', {});
  },

  obliterate: (queueName) => queueOf(queueName).obliterate({ force: true }),
  drain: (queueName) => (isBull ? queueOf(queueName).empty() : queueOf(queueName).drain(true)),

  // Resumes what a restore has paused, lets all due jobs run, and returns the ledger since the last call.
  async settle() {
    for (const queue of Object.values(queues)) if (await queue.isPaused()) await queue.resume();
    while ((await unfinished()) || (await sleep(100), await unfinished())) await sleep(100);
    const report = { ...ledger, delayed: await held('delayed'), failed: await held('failed') };
    ledger = { added: [], runs: [] };
    return report;
  },
};

for await (const line of createInterface({ input: process.stdin })) {
  const [action, ...values] = JSON.parse(line);
  console.log(JSON.stringify((await actions[action](...values)) ?? null));
}
process.exit(0);
