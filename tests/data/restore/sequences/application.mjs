// The application of the sequence test: `node application.mjs PORT SEED RECORD bullmq|bull`.
// It appends what it does to the file RECORD, one JSON event a line.
// Each line of input is a JSON array of an action's name and its arguments; its result is printed as JSON.
import { appendFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { createInterface } from 'node:readline';
import { setTimeout as sleep } from 'node:timers/promises';

const [port, seed, recordFile, libraryName] = process.argv.slice(2);
const isBull = libraryName === 'bull';
const require = createRequire(new URL(`../../../../${isBull ? 'tests' : 'examples'}/bullmq/package.json`, import.meta.url));

const connection = { host: '127.0.0.1', port: Number(port), maxRetriesPerRequest: null, retryStrategy: () => 50 };
const QUEUES = isBull ? ['emails', 'invoices'] : ['emails', 'invoices', 'photos', 'albums'];
const HOUR_MS = 3_600_000;
const TRAFFIC_INTERVAL_MS = 150;

const log = (event, fields) => appendFileSync(recordFile, `${JSON.stringify({ event, time: Date.now(), ...fields })}\n`);
const logError = error => log('error', { message: error.message });
const logErrors = emitter => emitter.on('error', logError);

// Libraries. Jobs are fetched one by one, so that a sequence decides how many of them run.

function loadBullMQ() {
  const { FlowProducer, Queue, Worker } = require('bullmq');
  const options = { connection, lockDuration: HOUR_MS, skipStalledCheck: true };
  const workers = Object.fromEntries(QUEUES.map(name => [name, logErrors(new Worker(name, null, options))]));
  return {
    flows: logErrors(new FlowProducer({ connection })),
    openQueue: name => logErrors(new Queue(name, { connection })),
    schedule: (queue, scheduler, pattern) =>
      queue.upsertJobScheduler(scheduler, { pattern }, { data: { scheduler }, opts: { removeOnComplete: true } }),
    fetch: queue => workers[queue.name].getNextJob('token', { block: false }),
    complete: job => job.moveToCompleted('done', 'token', false),
    fail: job => job.moveToFailed(new Error('planned failure'), 'token', false),
    drain: queue => queue.drain(true),
  };
}

function loadBull() {
  const Bull = require('bull');
  const scripts = require('bull/lib/scripts');
  return {
    openQueue: name => logErrors(new Bull(name, { redis: { ...connection }, settings: { lockDuration: HOUR_MS } })),
    schedule: (queue, scheduler, cron) => queue.add(scheduler, { scheduler }, { repeat: { cron }, removeOnComplete: true }),
    async fetch(queue) {
      await queue.isReady();
      await scripts.updateDelaySet(queue, Date.now());
      return queue.nextJobFromJobData(...(await scripts.moveToActive(queue)));
    },
    complete: job => job.moveToCompleted('done', false, true),
    fail: job => job.moveToFailed(new Error('planned failure')),
    drain: queue => queue.empty(),
  };
}

const library = isBull ? loadBull() : loadBullMQ();
const queues = Object.fromEntries(QUEUES.map(name => [name, library.openQueue(name)]));

// Producers

let state = Number(seed);
let count = 0;

function below(limit) {
  state = (Math.imul(state, 1664525) + 1013904223) >>> 0;
  return Math.floor((state / 2 ** 32) * limit);
}

const createData = kind => ({ uid: `${kind}-${++count}`, failsOnce: below(8) === 0 });
const withDefaults = options => ({ attempts: 3, removeOnComplete: true, ...options });

/** Calls `add`, and logs each job once the server has confirmed it. */
async function record(jobs, add) {
  const sent = Date.now();
  const ids = await add().catch(logError);
  ids?.forEach((id, index) => log('added', { ...jobs[index], id, sent }));
}

const add = (queue, data, options) =>
  record([{ queue, uid: data.uid }], async () => [(await queues[queue].add('job', data, withDefaults(options))).id]);

const producers = {
  email: () => add('emails', createData('email')),
  reminder: () => add('emails', createData('reminder'), { delay: HOUR_MS }),
  invoice(data = createData('invoice')) {
    return add('invoices', data, { jobId: data.uid, removeOnComplete: 3 });
  },
  unique(data = createData('unique')) {
    return add('invoices', data, { deduplication: { id: data.uid } });
  },
  album() {
    const [album, ...photos] = [createData('album'), createData('photo'), createData('photo')];
    const describe = (queueName, data) => ({ name: 'job', queueName, data, opts: withDefaults() });
    const flow = { ...describe('albums', album), children: photos.map(photo => describe('photos', photo)) };
    const jobs = [{ queue: 'albums', uid: album.uid }, ...photos.map(({ uid }) => ({ queue: 'photos', uid }))];
    return record(jobs, async () => {
      const { job, children } = await library.flows.add(flow);
      return [job.id, ...children.map(child => child.job.id)];
    });
  },
};
const KINDS = [...Array(6).fill('email'), 'reminder', 'invoice', 'invoice', ...(isBull ? [] : ['unique', 'album'])];
const addAny = () => producers[KINDS[below(KINDS.length)]]();

// Workers

const attempted = new Set();
let heldJobs = [];

async function start(name) {
  const job = await library.fetch(queues[name]).catch(logError);
  if (job?.data?.uid) log('started', { uid: job.data.uid, queue: name, id: job.id, fetched: job.processedOn });
  else if (job?.data?.scheduler) log('scheduled', { queue: name, id: job.id });
  else if (job && !job.timestamp) log('empty', { queue: name, id: job.id });
  return job;
}

/** A job has run once its handler has succeeded. The server may never confirm that. */
async function finish(job) {
  const { uid, failsOnce } = job.data ?? {};
  const fails = failsOnce && !attempted.has(uid);
  attempted.add(uid);
  const isConfirmed = await (fails ? library.fail(job) : library.complete(job)).then(() => true, logError);
  if (uid && !fails) log('ran', { uid, queue: job.queue.name, fetched: job.processedOn, isConfirmed });
}

async function runJobs(limit) {
  for (const name of QUEUES) {
    for (let job, runs = 0; runs < limit && (job = await start(name)); runs++) await finish(job);
  }
}

// Actions

let traffic = null;

const actions = {
  /** Registers a scheduler that never fires during a test, and one that fires every other second. */
  async schedule() {
    await library.schedule(queues.emails, 'yearly', '0 0 1 7 *');
    await library.schedule(queues.invoices, 'heartbeat', '*/2 * * * * *');
  },
  async add(jobs) {
    for (let added = 0; added < jobs; added++) await addAny();
  },
  async work(limit) {
    for (const job of heldJobs.splice(0)) await finish(job);
    await runJobs(limit);
  },
  /** Keeps a job of each queue active until the next `work`. */
  async hold() {
    for (const name of QUEUES) heldJobs.push(await start(name));
    heldJobs = heldJobs.filter(Boolean);
  },
  async drain(names) {
    for (const name of names) await library.drain(queues[name]).catch(logError);
  },
  async obliterate(names) {
    for (const name of names) await queues[name].obliterate({ force: true }).catch(logError);
  },
  async resume(names) {
    for (const name of names) await queues[name].resume();
  },
  /** Adds jobs slightly faster than it runs them, so that a backlog remains. */
  startTraffic() {
    traffic = { isRunning: true };
    traffic.over = (async () => {
      for (let round = 0; traffic.isRunning; round++) {
        await addAny();
        if (round % 3 === 0) await runJobs(1);
        await sleep(TRAFFIC_INTERVAL_MS);
      }
    })();
  },
  async stopTraffic() {
    if (traffic) traffic.isRunning = false;
    await traffic?.over;
  },
};

for await (const line of createInterface({ input: process.stdin })) {
  const [action, ...values] = JSON.parse(line);
  console.log(JSON.stringify((await actions[action](...values)) ?? null));
}
process.exit();
