// Incidents on real releases, a queue each, for test_doctor_incidents.py: `node incidents.mjs PORT`.
// Says "ready". Then each line of input names a queue whose application is mended, or is "ledger".
import { createRequire } from 'node:module';
import { createInterface } from 'node:readline';
import { setTimeout as sleep } from 'node:timers/promises';

const connection = { host: '127.0.0.1', port: Number(process.argv[2]) };
const v6 = createRequire(new URL('../../examples/bullmq/package.json', import.meta.url))('bullmq');
const older = createRequire(new URL('../bullmq/package.json', import.meta.url));
const [v3, v5, Bull] = ['bullmq-3', 'bullmq-5', 'bull'].map((name) => older(name));
const redis = new (older('ioredis'))(connection);
const suffix = process.argv[3] ?? ''; // of each queue's name
const HOUR = 3_600_000;
const forever = () => new Promise(() => {});
const until = async (holds) => { while (!(await holds())) await sleep(20); };

const ledger = {}; // by queue: how many jobs were added, and the numbers of those that completed
const cures = {};

function incident(name, { Queue, Worker } = v6) {
  const entry = (ledger[name] = { added: 0, done: [] });
  const queue = new Queue(name, { connection });
  const done = async (job) => void entry.done.push(job.data.n);
  const self = {
    queue,
    done,
    key: (part) => `bull:${name}:${part}`,
    count: (state) => queue.getJobCountByTypes(state),
    async add(count, options = {}) {
      for (let n = 0; n < count; n += 1) await queue.add('job', { n: entry.added++ }, options);
    },
    async work(processor = done, options = {}, { release = { Worker }, as = name } = {}) {
      const worker = new release.Worker(as, processor, { connection, ...options });
      await worker.on('error', () => {}).waitUntilReady();
      return worker;
    },
    // What an hour of waiting would do to the job that is active.
    age: async () => redis.hincrby(self.key(await redis.lindex(self.key('active'), -1)), 'processedOn', -HOUR),
    produce(milliseconds, options) {
      let [runs, loop] = [true, null];
      loop = (async () => { while (runs) { await self.add(2, options); await sleep(milliseconds); } })();
      return async () => { runs = false; await loop; };
    },
  };
  return self;
}

const gate = () => { let open; const passed = new Promise((go) => { open = go; }); return { open, passed }; };
const slowly = (it, milliseconds) => async (job) => { await sleep(milliseconds); await it.done(job); };

// Workers that get no jobs, and are replaced by ones with the right options.
const misled = (options, how, jobOptions, release) => async (name) => {
  const it = incident(name, release);
  const worker = await it.work(it.done, options, how);
  await it.add(3, jobOptions);
  return async () => { await worker.close(true); await it.work(); };
};

// Jobs arrive faster than they are processed.
const backlog = (options, milliseconds, prepare = () => {}) => async (name) => {
  const it = incident(name);
  await prepare(it.queue);
  const worker = await it.work(slowly(it, milliseconds), options);
  await it.add(100);
  const stop = it.produce(100);
  return async () => {
    await stop();
    await Promise.all([worker.close(), it.queue.removeGlobalConcurrency()]);
    await it.work(it.done, { concurrency: 20 });
  };
};

// The processor throws until it is mended.
const throwing = (count, options, settled) => async (name) => {
  const it = incident(name);
  let isBroken = true;
  await it.work(async (job) => { if (isBroken) throw new Error('no such mailbox'); await it.done(job); });
  await it.add(count, options);
  await until(async () => (await it.count(settled)) === count);
  return () => { isBroken = false; };
};

// A worker dies with a job, and another takes its place.
const crashed = (lockDuration, options) => async (name) => {
  const it = incident(name);
  const first = await it.work(forever, { lockDuration, skipStalledCheck: true });
  await it.add(1);
  await until(() => it.count('active'));
  await first.close(true);
  await it.age();
  await it.work(it.done, options);
  return () => it.work(it.done, { stalledInterval: 200 });
};

const incidents = {
  'other-prefix': misled({ prefix: 'shop' }),
  'other-database': misled({ connection: { ...connection, db: 2 } }),
  invoices: misled({}, { as: 'Invoice' }),
  'key-prefix': misled({ connection: { ...connection, keyPrefix: 'app:' } }, {}, {}, v5),
  'old-worker': misled({}, { release: v3 }, { priority: 1, timestamp: Date.now() - HOUR }, v5),
  'never-run': misled({ autorun: false }),
  'rate-limited': backlog({ concurrency: 10, limiter: { max: 2, duration: 1000 } }, 0),
  'few-workers': backlog({}, 500),
  'capped-backlog': backlog({ concurrency: 10 }, 500, (queue) => queue.setGlobalConcurrency(1)),
  failing: throwing(4, {}, 'failed'),
  retrying: throwing(1, { attempts: 5, backoff: { type: 'exponential', delay: 48 * HOUR } }, 'delayed'),
  'long-lock': crashed(HOUR, { stalledInterval: 200 }),
  unchecked: crashed(200, { skipStalledCheck: true }),
  async capped(name) {
    const [it, job] = [incident(name), gate()];
    await it.queue.setGlobalConcurrency(1);
    await it.work(async (one) => { await job.passed; await it.done(one); }, { concurrency: 10, lockDuration: HOUR });
    await it.add(5);
    await until(() => it.count('active'));
    await redis.hincrby(it.key(1), 'processedOn', -HOUR);
    await redis.pexpire(it.key('1:lock'), 110_000);
    return job.open;
  },
  async hanging(name) {
    const [it, job] = [incident(name), gate()];
    await it.work(async (one) => { if (one.data.n === 8) await job.passed; await it.done(one); }, { concurrency: 2, lockDuration: 110_000 });
    await it.add(9);
    await until(async () => (await it.count('completed')) === 8 && it.count('active'));
    await it.age();
    return job.open;
  },
  async starved(name) {
    const it = incident(name);
    await it.add(1);
    await it.add(1, { priority: 1, timestamp: Date.now() - HOUR });
    let isBusy = true; // each job adds the next, so that one without a priority always waits
    await it.work(async (job) => { if (isBusy) { await it.add(1); await sleep(100); } await it.done(job); });
    await until(async () => (await it.count('completed')) > 12);
    return () => { isBusy = false; };
  },
  async 'manual-limit'(name) {
    const it = incident(name);
    await it.queue.rateLimit(HOUR);
    const limiter = { max: 100, duration: 1000 };
    await it.add(3);
    await it.work(it.done, { limiter });
    return () => it.work(it.done, { limiter });
  },
  async paused(name) {
    const it = incident(name);
    await it.queue.pause();
    await Promise.all([it.add(3), it.work()]);
  },
  async stranded(name) {
    const it = incident(name, v5);
    await it.queue.pause();
    await it.add(3);
    await redis.hdel(it.key('meta'), 'paused');
    await it.work();
  },
  async stalling(name) {
    const it = incident(name);
    const options = { skipLockRenewal: true, lockDuration: 100, stalledInterval: 100, concurrency: 20 };
    const worker = await it.work(forever, options);
    await it.add(3);
    await until(async () => (await it.count('failed')) === 3);
    return async () => { await worker.close(true); await it.work(); };
  },
  async 'no-handler'(name) {
    const entry = (ledger[name] = { added: 3, done: [] });
    const queue = new Bull(name, { redis: connection });
    queue.process('mail', async () => {});
    for (const n of [0, 1, 2]) await queue.add('sms', { n });
    await until(async () => (await queue.getFailedCount()) === 3);
    return () => void queue.process('*', async (job) => void entry.done.push(job.data.n));
  },
  async 'only-producer'(name) { // Bull 3 gives it the name of a worker
    const entry = (ledger[name] = { added: 1, done: [] });
    const queue = new Bull(name, { redis: connection });
    await queue.add({ n: 0 }, { backOff: 1000 });
    return () => void queue.process(async (job) => void entry.done.push(job.data.n));
  },
  async 'moves-itself'(name) {
    const entry = (ledger[name] = { added: 1, done: [] });
    const queue = new Bull(name, { redis: connection }).on('error', () => {});
    let isBroken = true;
    queue.process(async (job) => { entry.done.push(job.data.n); if (isBroken) await job.moveToCompleted(); });
    const { id } = await queue.add({ n: 0 });
    await until(() => redis.hget(`bull:${name}:${id}`, 'failedReason'));
    return () => { isBroken = false; };
  },
  async 'same-id'(name) {
    const it = incident(name);
    await Promise.all([it.work(), it.add(1, { jobId: 'sync' })]);
    await until(() => it.count('completed'));
    await it.add(1, { jobId: 'sync' });
    return () => it.queue.add('job', { n: 1 }, { jobId: 'sync' });
  },
  async postponed(name) {
    const it = incident(name);
    await Promise.all([it.work(), it.add(1, { delay: Date.now() + 1000 })]);
  },
  async 'fast-clock'(name) {
    const it = incident(name);
    await Promise.all([it.work(), it.add(1, { timestamp: Date.now() + HOUR })]);
  },
  async expiring(name) {
    const it = incident(name);
    await Promise.all([it.work(), it.add(1, { delay: 2 * HOUR })]);
    await redis.pexpire(it.key(1), HOUR);
    return () => it.queue.promoteJobs();
  },
  async looping(name) {
    const it = incident(name);
    let [isBroken, fetched] = [true, 0];
    await it.add(3);
    await it.work(async (job) => {
      if (!isBroken) return it.done(job);
      await it.queue.rateLimit(++fetched < 12 ? 10 : 1500);
      throw v6.Worker.RateLimitError();
    }, { limiter: { max: 100, duration: 100 } });
    await until(() => fetched >= 12);
    return () => { isBroken = false; };
  },
  async flow(name) {
    const it = incident(name);
    let isBroken = true;
    await it.work(async (job) => { if (isBroken) throw new Error('bad part'); await it.done(job); });
    const children = [{ name: 'part', queueName: name, data: { n: 1 } }];
    await new v6.FlowProducer({ connection }).add({ name: 'whole', queueName: name, data: { n: 0 }, children });
    ledger[name].added = 2;
    await until(() => it.count('failed'));
    return () => { isBroken = false; };
  },
  async scheduler(name) { // its next job was lost two hours ago
    const it = incident(name);
    const next = await it.queue.upsertJobScheduler('tick', { pattern: '0 0 1 1 *' }, { data: { n: 0 } });
    await redis.multi().zrem(it.key('delayed'), next.id).del(it.key(next.id)).zadd(it.key('repeat'), Date.now() - 2 * HOUR, 'tick').exec();
    ledger[name].added = 1;
    await it.work();
  },
  async deduplicated(name) { // BullMQ 6.3.7 and later replace the key by themselves
    const it = incident(name, v5);
    const deduplication = { id: 'user1' };
    await it.queue.add('job', {}, { deduplication });
    await redis.del(it.key(1), it.key('wait'));
    await it.work();
    return () => it.add(1, { deduplication });
  },
  async 'heals-itself'(name) {
    const it = incident(name);
    const deduplication = { id: 'user1' };
    await it.queue.add('job', {}, { deduplication });
    await redis.del(it.key(1), it.key('wait'));
    await it.work();
    return () => it.add(1, { deduplication });
  },
  async displaced(name) {
    const entry = (ledger[name] = { added: 3, done: [] });
    const queue = new v5.Queue(name, { connection: { ...connection, keyPrefix: 'shop:' } });
    for (const n of [0, 1, 2]) await queue.add('job', { n });
    return () => void new v5.Worker(name, async (job) => void entry.done.push(job.data.n), { connection, prefix: 'shop:bull' });
  },
  async swallowing(name) {
    const it = incident(name);
    await it.work(async (job) => {
      if (job.data.n === 2) throw new Error('once');
      return job.data.n ? { success: false } : { error: null };
    });
    await it.add(3, { backoff: 1000 });
    await until(() => it.count('failed'));
  },
  async healthy(name) {
    const it = incident(name);
    const flaky = async (job) => { if (job.data.n % 7 === 6 && !job.attemptsMade) throw new Error('again'); await it.done(job); };
    await it.queue.setGlobalConcurrency(5);
    await it.work(flaky, { concurrency: 5, limiter: { max: 1000, duration: 1000 } });
    const stops = [{}, { priority: 3 }, { delay: 300 }].map((more) => it.produce(400, { attempts: 2, removeOnComplete: 10, ...more }));
    return () => Promise.all(stops.map((stop) => stop()));
  },
};

await Promise.all(Object.entries(incidents).map(async ([name, provoke]) => { cures[name] = await provoke(name + suffix); }));
console.log('ready');
for await (const line of createInterface({ input: process.stdin })) {
  await cures[line]?.();
  const [, more] = line.match(/^more (.*)/) ?? []; // new jobs, which the ledger does not count
  if (more) {
    const queue = more === 'moves-itself' ? new Bull(more, { redis: connection }) : new v6.Queue(more, { connection });
    await queue.addBulk(Array.from({ length: 5 }, () => ({ name: '__default__', data: {} })));
  }
  console.log(JSON.stringify(ledger));
}
process.exit();
