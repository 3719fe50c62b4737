// Generated applications for the round trip: `node programs.mjs PACKAGE PORT [cluster]`.
import { HOUR, Program, STATES, Step, WAITING, client, isBull, schedulersOf, serve } from './generator.mjs';

// All that decides what the application does next, by name.
async function observe(queue, redis) {
  const seen = { paused: await queue.isPaused(), concurrency: await queue.getGlobalConcurrency?.() };
  for (const state of [...STATES, 'active']) {
    const jobs = await queue.getJobs([state], 0, -1, true);
    if (WAITING.includes(state)) seen[`order of ${state}`] = jobs.filter(Boolean).map((job) => job.id);
    for (const job of jobs.filter(Boolean)) {
      const children = (await job.getDependencies?.()) ?? {};
      const score = await redis.zscore(queue.toKey('delayed'), job.id);
      seen[`job ${job.id}`] = {
        state, name: job.name, data: job.data, options: job.opts, priority: job.priority, parent: job.parentKey,
        attempts: job.attemptsMade, mustFail: job.deferredFailure, reason: state === 'failed' && job.failedReason,
        due: score && Math.floor(score / 0x1000), logs: (await queue.getJobLogs(job.id)).logs,
        awaited: children.unprocessed?.sort(), results: children.processed, ignored: children.ignored,
        failed: children.failed?.sort(),
      };
    }
  }
  for (const scheduler of await schedulersOf(queue)) seen[`scheduler ${scheduler.key}`] = scheduler;
  for (const name of ['key-0', 'key-1', 'key-2']) {
    const key = queue.toKey(`de:${name}`);
    const [owner, ttl] = [await redis.get(key), await redis.pttl(key)];
    if (owner) seen[`deduplication ${name}`] = { owner, hours: ttl < 0 ? null : Math.round(ttl / HOUR) };
  }
  return seen;
}

let programs = [];
const eachQueue = (action) =>
  Promise.all(programs.map((program) => Promise.all(program.queues.map((queue) => action(queue, program.redis)))));

const commands = {
  async open(definitions) {
    programs = definitions.map((definition) => new Program(definition));
    await eachQueue((queue) => queue.add('kept', {}, { delay: 100 * HOUR }));
  },
  play: (...args) => Promise.all(programs.map((program) => program.play(...args))),
  wideFlow: (step, forbidden) => new Step(programs[0], step, forbidden).wideFlow(),
  observe: () => eachQueue(observe),
  calls: () => programs.map((program) => program.calls),
  obliterate: () => eachQueue((queue) => queue.obliterate()),
  drain: () => eachQueue((queue) => (isBull ? queue.empty() : queue.drain(true))),
  // Under a volatile policy the server evicts all keys with an expiry, which are to be half of the jobs.
  async eviction() {
    const redis = client(0);
    const spared = await Promise.all((await redis.keys('*:de:*')).map(async (key) => [key, await redis.pttl(key)]));
    for (const [key] of spared) await redis.persist(key);
    await eachQueue(async (queue) => {
      const jobs = await queue.getJobs(STATES.filter((state) => state !== 'failed'));
      for (const job of jobs.filter((_job, index) => index % 2 === 0)) await redis.pexpire(queue.toKey(job.id), HOUR);
    });
    await redis.config('SET', 'maxmemory-policy', 'volatile-random', 'maxmemory', 1);
    await redis.config('SET', 'maxmemory', 0);
    for (const [key, ttl] of spared) if (ttl > 0) await redis.pexpire(key, ttl);
  },
};

await serve(commands);
