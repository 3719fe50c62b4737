// The application of the live trial: `node application.mjs PORT SEED LEDGER bullmq|bull`.
// It appends what it does to the file LEDGER, one JSON event a line.
// Each line of input is a JSON array of an action's name and its arguments; its result is printed as JSON.
import { appendFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { createInterface } from 'node:readline';
import { setTimeout as sleep } from 'node:timers/promises';

const [port, seed, ledgerFile, libraryName] = process.argv.slice(2);
const isBull = libraryName === 'bull';
const require = createRequire(new URL(`../../../../${isBull ? 'tests' : 'examples'}/bullmq/package.json`, import.meta.url));

const connection = { host: '127.0.0.1', port: Number(port), maxRetriesPerRequest: null, retryStrategy: () => 100 };
const WORKER_OPTIONS = { concurrency: 4, lockDuration: 5000, stalledInterval: 1000, maxStalledCount: 10, drainDelay: 1 };
const RETRIES = { attempts: 5, backoff: { type: 'fixed', delay: 400 } };
const BUSY_QUEUES = isBull ? ['emails', 'invoices'] : ['emails', 'invoices', 'albums', 'photos', 'syncs'];
const IDLE_QUEUE = 'reports';
const PAUSED_QUEUE = 'payouts';
const UNSUPPORTED_KINDS = isBull ? ['album', 'duplicates', 'sync'] : [];
const SCHEDULERS = {
  heartbeat: { queue: 'emails', repeat: { every: 1000 } },
  billing: { queue: 'invoices', repeat: { pattern: '* * * * * *' } },
};
const TOMORROW_MS = 86_400_000;
const PRODUCER_INTERVAL_MS = 100;
const SLOWDOWN = 10;

const log = (event, fields) => appendFileSync(ledgerFile, `${JSON.stringify({ event, time: Date.now(), ...fields })}\n`);
const logError = error => log('error', { message: error.message });
const logErrors = emitter => emitter.on('error', logError);

// Libraries

function loadBullMQ() {
  const { FlowProducer, Job, Queue, Worker } = require('bullmq');
  return {
    flows: logErrors(new FlowProducer({ connection })),
    openQueue: name => logErrors(new Queue(name, { connection })),
    startWorker: queue => logErrors(new Worker(queue.name, handle, { connection, ...WORKER_OPTIONS })),
    schedule: (queue, scheduler, repeat) =>
      queue.upsertJobScheduler(scheduler, repeat, { data: { scheduler }, opts: { removeOnComplete: true } }),
    promote: (queue, id) => new Job(queue, 'job', {}, {}, id).promote(),
  };
}

function loadBull() {
  const Bull = require('bull');
  const { concurrency, ...settings } = { ...WORKER_OPTIONS, guardInterval: 1000, retryProcessDelay: 100 };
  return {
    openQueue: name => logErrors(new Bull(name, { redis: { ...connection }, settings })),
    startWorker(queue) {
      queue.process('*', concurrency, handle);
      return queue;
    },
    schedule: (queue, scheduler, { every, pattern }) =>
      queue.add(scheduler, { scheduler }, { repeat: every ? { every } : { cron: pattern }, removeOnComplete: true }),
    promote: async (queue, id) => (await queue.getJob(id))?.promote(),
  };
}

const library = isBull ? loadBull() : loadBullMQ();
const queues = Object.fromEntries(BUSY_QUEUES.map(name => [name, library.openQueue(name)]));
const keepSupported = kinds => kinds.filter(kind => !UNSUPPORTED_KINDS.includes(kind));

// Producers

const pendingAdds = new Set();

/** Calls `add`, and logs each job as added once the server has confirmed it. */
function record(jobs, add, isDropped = () => false) {
  const sent = Date.now();
  const adding = add().then(
    job => {
      for (const [queue, { uid }] of jobs) log(isDropped(job) ? 'deduplicated' : 'added', { uid, queue, sent });
      return job;
    },
    logError,
  );
  pendingAdds.add(adding);
  return adding.finally(() => pendingAdds.delete(adding));
}

const add = (queue, data, options, isDropped) =>
  record([[queue, data]], () => queues[queue].add('job', data, { ...RETRIES, ...options }), isDropped);

/** Adds jobs of each kind. It has its own random numbers, so timing does not change its choices. */
class Producer {
  constructor(name, salt) {
    this.name = name;
    this.count = 0;
    this.state = Number(seed) * 2 + salt;
  }

  below(limit) {
    this.state = (Math.imul(this.state, 1664525) + 1013904223) >>> 0;
    return Math.floor((this.state / 2 ** 32) * limit);
  }

  data(kind, extra) {
    return { uid: `${kind}-${this.name}${++this.count}`, ms: 20 + this.below(130), failsOnce: this.below(8) === 0, ...extra };
  }

  delay() {
    return this.below(4) === 0 ? 500 + this.below(4000) : 0;
  }

  email(extra) {
    return add('emails', this.data('email', extra), { delay: this.delay(), removeOnComplete: true });
  }

  /** Waits until the end of the trial, so every loss has unfinished jobs to delete. */
  reminder(queue = 'emails') {
    return add(queue, this.data('reminder'), { delay: TOMORROW_MS, removeOnComplete: true });
  }

  payout() {
    return add(PAUSED_QUEUE, this.data('payout'), { removeOnComplete: true });
  }

  /** Fails on its only attempt, and stays in the failed set. */
  broken() {
    return add(IDLE_QUEUE, this.data('broken', { ms: 0, failsOnce: true }), { attempts: 1 });
  }

  invoice(extra) {
    const data = this.data('invoice', extra);
    return add('invoices', data, { jobId: data.uid, delay: extra ? 0 : this.delay(), removeOnComplete: 10 });
  }

  album(extra) {
    const photos = [this.data('photo', extra), this.data('photo'), this.data('photo')];
    const album = this.data('album', { children: photos.map(photo => photo.uid) });
    const children = photos.map(data => ({ name: 'job', queueName: 'photos', data, opts: { ...RETRIES, removeOnComplete: true } }));
    const flow = { name: 'job', queueName: 'albums', data: album, opts: { ...RETRIES, removeOnComplete: 10 }, children };
    return record([['albums', album], ...photos.map(photo => ['photos', photo])], () => library.flows.add(flow));
  }

  /** Two jobs with one deduplication ID. BullMQ drops the second, unless the first is gone. */
  async duplicates() {
    const [first, second] = [this.data('unique'), this.data('duplicate')];
    const options = { deduplication: { id: first.uid }, delay: 500 + this.below(3000), removeOnComplete: true };
    const original = await add('syncs', first, options);
    await add('syncs', second, options, job => job.id === original?.id);
  }

  /** Its handler adds a follow-up, which BullMQ holds back until the job has finished. */
  sync(extra) {
    const data = this.data('sync', { ...extra, followUp: this.data('follow-up') });
    return add('syncs', data, keepLast(data.uid));
  }

  addEach(kinds) {
    return Promise.all(keepSupported(kinds).map(kind => this[kind]()));
  }

  any() {
    const kinds = keepSupported(['email', 'email', 'email', 'email', 'invoice', 'invoice', 'album', 'duplicates', 'sync', 'reminder']);
    return this[kinds[this.below(kinds.length)]]();
  }
}

const keepLast = id => ({ deduplication: { id, keepLastIfActive: true }, removeOnComplete: true });

// Workers

const started = new Set();
const runOf = new WeakMap();
const ticks = Object.fromEntries(Object.keys(SCHEDULERS).map(name => [name, 0]));
let runs = 0;
let congestion = null;

async function handle(job) {
  const { uid, scheduler, ms, failsOnce, blocks, children, followUp } = job.data ?? {};
  const where = { queue: job.queue.name, id: job.id };
  if (scheduler) {
    if (scheduler in ticks) ticks[scheduler]++;
    return log('tick', { scheduler, ...where });
  }
  if (!uid) {
    log('no-data', where);
    throw new Error('the job has no data');
  }

  const run = ++runs;
  const isFirst = !started.has(uid);
  started.add(uid);
  runOf.set(job, run);
  log('started', { uid, run, fetched: job.processedOn, followUp: followUp?.uid, ...where });
  if (followUp && isFirst) await add('syncs', followUp, keepLast(uid));
  const results = children ? Object.values(await job.getChildrenValues()) : [];
  if (blocks) {
    congestion?.onBlocked();
    await congestion?.over;
  }
  await sleep(congestion ? SLOWDOWN * ms : ms);
  if (failsOnce && isFirst) throw new Error('planned failure');
  log('finished', { uid, run, missing: (children ?? []).filter(child => !results.includes(child)) });
  return uid;
}

function startWorker(queue) {
  const confirm = job => runOf.has(job) && log('confirmed', { uid: job.data.uid, run: runOf.get(job) });
  return library
    .startWorker(queues[queue])
    .on('completed', confirm)
    .on('failed', confirm)
    .on('stalled', job => log('stalled', { queue, id: isBull ? job?.id : job }));
}

// Actions

const workers = BUSY_QUEUES.map(startWorker);
const quietProducer = new Producer('q', 2);
let producing;

async function registerSchedulers(schedulers) {
  for (const [name, { queue, repeat }] of Object.entries(schedulers)) await library.schedule(queues[queue], name, repeat);
}

const actions = {
  async start() {
    await registerSchedulers(SCHEDULERS);
    const producer = new Producer('s', 0);
    await producer.addEach(['album', 'sync']); // every queue exists from the start
    producing = setInterval(() => producer.any(), PRODUCER_INTERVAL_MS);
  },

  /** Opens the idle and the paused queue, and adds a job to every queue that is removed once it has run. */
  async warmUp() {
    for (const name of [IDLE_QUEUE, PAUSED_QUEUE]) {
      queues[name] = library.openQueue(name);
      workers.push(startWorker(name));
    }
    for (const name of Object.keys(queues)) await add(name, quietProducer.data('warm-up'), { removeOnComplete: true });
  },

  /** Stores settings and slow schedulers. All schedulers but `yearly` are registered again after each reconnect. */
  async configure() {
    await queues[PAUSED_QUEUE].pause();
    if (!isBull) await queues[IDLE_QUEUE].setGlobalConcurrency(3);
    const weekly = { queue: 'invoices', repeat: { every: 7 * TOMORROW_MS } };
    await registerSchedulers({ weekly, yearly: { queue: IDLE_QUEUE, repeat: { pattern: '0 0 1 7 *' } } });

    const Redis = require('ioredis');
    const client = logErrors(new Redis(connection));
    await client.ping();
    client.on('ready', () => registerSchedulers({ ...SCHEDULERS, weekly }).then(() => log('registered'), logError));
  },

  /** Adds jobs that no worker may run: not due, paused or failed. */
  async addDormantJobs() {
    await quietProducer.addEach(['broken', 'payout', 'payout', 'payout', 'reminder']);
    await quietProducer.reminder(IDLE_QUEUE);
  },

  resume: name => queues[name].resume(),

  /** Builds a backlog, and keeps an invoice, a child and a job with a follow-up active until `relieve`. */
  async congest() {
    const producer = new Producer('b', 1);
    congestion = {};
    congestion.over = new Promise(resolve => (congestion.end = resolve));
    for (const kind of keepSupported(['invoice', 'album', 'sync'])) {
      const blocked = new Promise(resolve => (congestion.onBlocked = resolve));
      await producer[kind]({ blocks: true });
      await blocked;
    }
    for (let round = 0; round < 10; round++) {
      await Promise.all([producer.addEach(['reminder', 'album']), ...Array.from({ length: 6 }, () => producer.any())]);
    }
  },

  relieve() {
    congestion.end();
    congestion = null;
  },

  async obliterate(names) {
    for (const name of names) await queues[name].obliterate({ force: true });
  },

  async drain(names) {
    for (const name of names) await queues[name].drain(true);
  },

  async stopProducers() {
    clearInterval(producing);
    while (pendingAdds.size) await Promise.all(pendingAdds);
  },

  async promote(jobs) {
    for (const [queue, id] of jobs) {
      await library.promote(queues[queue], id).catch(logError);
    }
  },

  ticks: () => ticks,

  stopWorkers: () => Promise.all(workers.map(worker => worker.close())),
};

for await (const line of createInterface({ input: process.stdin })) {
  const [action, ...values] = JSON.parse(line);
  console.log(JSON.stringify((await actions[action](...values)) ?? null));
}
process.exit();
