// Runs one program in two databases: `node application.mjs PACKAGE PORT`. See copies.py.
import { setClock } from './clock.mjs';
import { FullProgram, FullStep, isAtLeast, usedOptions } from '../../support/all_options.mjs';
import { HOUR, LOCK, isBull, load, serve } from '../../support/generator.mjs';

const STEP_MS = 10;
const HORIZON = 500 * HOUR; // later jobs are those of schedulers, which never end
const MAX_SCHEDULED_RUNS = 2;
const MAX_ROUNDS = 500;

let copies = [];
let start;
let runs;

// Some jobs fail once, which shows how many attempts they have left.
async function processor(job) {
  const name = `${job.queue.name}/${job.id}`;
  const isFirst = !runs.some((run) => run.job === name);
  const children = job.name === 'flow' || 'saved' in job.data ? await job.getDependencies?.() : undefined;
  for (const part of ['unprocessed', 'failed']) children?.[part]?.sort();
  runs.push({ job: name, at: Date.now() - start, data: job.data, attempts: job.attemptsMade, children });
  if (isFirst && job.data.step % 4 === 0) throw new Error('first run');
  return job.data;
}

// Returns whether a worker has anything more to do at the current time.
async function work(program, queue) {
  if (isBull) await load('/lib/scripts').updateDelaySet(queue, Date.now());
  const job = await program.take(queue);
  if (!job) return (isBull || !isAtLeast('5')) && (await program.redis.lrange(queue.toKey('wait'), 0, -1)).some((id) => !id.startsWith('0:'));
  if (isBull) await queue.processJob(job, true);
  else await program.workers.get(queue).processJob(job, LOCK, () => false, new Set());
  return true;
}

async function findNextDue({ redis, queues }) {
  const firsts = await Promise.all(queues.map((queue) => redis.zrange(queue.toKey('delayed'), 0, 0, 'WITHSCORES')));
  return Math.min(...firsts.map(([, score]) => Math.floor((score ?? Infinity) / 0x1000)));
}

await serve({
  version: () => load('/package.json').version,
  usedOptions: () => [...usedOptions],
  advanceClock: (time) => (start = time),
  calls: () => copies[0].calls,

  async open(seed, time) {
    await Promise.all(copies.map((program) => program.close()));
    setClock((start = time), seed);
    copies = [0, 1].map((db) => new FullProgram({ seed, db, prefix: 'bull', processor }));
    await Promise.all(copies.map((program) => program.waitUntilReady()));
    for (const queue of copies[0].queues) await queue.add('first', { step: -1, job: 0 });
  },

  async play(db, steps, actions) {
    for (const number of steps) {
      setClock(start + STEP_MS * (number + 1), `${copies[db].seed}/${number}`);
      const step = new FullStep(copies[db], number, []);
      await step[actions.length > 0 ? step.pick(actions) : 'run']();
    }
  },

  onQueue: (db, name, method, ...args) => copies[db].queues.find((queue) => queue.name === name)[method](...args),

  // Returns the errors of the calls that the library rejects.
  async onJobs(db, name, ids, method, ...args) {
    const errors = {};
    for (const id of ids) {
      const job = await copies[db].queues.find((queue) => queue.name === name).getJob(id);
      await job[method](...args).catch((error) => (errors[id] = error.message));
    }
    return errors;
  },

  // The workers take turns, and the clock jumps to the next delayed job when they are idle.
  async finish(db) {
    const program = copies[db];
    runs = [];
    setClock(start + HOUR / 2, 'finish');
    for (const queue of program.queues) if (await queue.isPaused()) await queue.resume();
    for (let round = 0, scheduled = 0; round < MAX_ROUNDS; round++) {
      let isBusy = false;
      for (const queue of program.queues) isBusy = (await work(program, queue)) || isBusy;
      if (isBusy) continue;
      const due = await findNextDue(program);
      if (due === Infinity || (due > start + HORIZON && ++scheduled > MAX_SCHEDULED_RUNS)) return runs;
      setClock(Math.max(due, Date.now()) + 1, `round ${round}`);
      for (const queue of program.queues) for (const key of await program.findLimiterCounters(queue)) await program.redis.del(key);
    }
    throw new Error(`the workers of seed ${program.seed} do not finish`);
  },
});
