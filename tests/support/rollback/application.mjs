// Generated applications that outlive a crash: `node application.mjs PACKAGE PORT`.
import { setTimeout as sleep } from 'node:timers/promises';
import { HOUR, LOCK, Program, STATES, Step, isBull, serve } from '../generator.mjs';

class RollbackStep extends Step {
  get weights() {
    const more = { reschedule: 6, debounce: 5, hold: 4, start: 2, finish: 6, rerun: 1 };
    return { ...super.weights, work: 22, addFlow: 3, pause: 2, changeDelay: 3, ...more };
  }

  async run() {
    await super.run();
    await sleep(2); // two jobs with one ID are told apart by their timestamps
  }

  record(target, method, args = []) {
    const queue = target.queue?.name ?? target.name ?? '';
    const call = { step: this.number, queue, id: String(target.id ?? ''), timestamp: target.timestamp, method, args };
    this.program.history.push(call);
    return call;
  }

  async call(target, method, ...args) {
    if (!target?.[method]) return false;
    try {
      const result = await target[method](...args);
      Object.assign(this.record(target, method, args), { result: (result?.job ?? result)?.id });
      return true;
    } catch (error) {
      if (method === 'remove' && /locked/.test(error.message)) return false; // it has an active child
      if (method === 'upsertJobScheduler' && /already/.test(error.message)) return false;
      throw error;
    }
  }

  async take() {
    if (isBull) this.queue.drained = false; // or Bull would block the shared connection
    if (isBull) this.queue.settings.lockDuration = HOUR;
    const job = await super.take();
    if (job) this.record(job, 'moveToActive');
    return job;
  }

  updateData = () => this.onJob(STATES, isBull ? 'update' : 'updateData', this.data());
  rerun = () => !isBull && this.onJob(['completed'], 'retry', 'completed');
  start = async () => Boolean(await this.take());

  async finish() {
    const jobs = await this.queue.getJobs(['active']);
    if (jobs.length === 0) return false;
    return this[this.pick(['complete', 'complete', 'fail'])](Object.assign(this.pick(jobs), { token: LOCK }));
  }

  async reschedule() {
    const jobId = `order-${this.below(3)}`;
    const job = await this.queue.getJob(jobId);
    if (job && ((await job.isActive()) || !(await this.call(job, 'remove')))) return false;
    return this.call(this.queue, 'add', 'job', this.data(), { ...this.options(), delay: this.hours(), jobId });
  }

  debounce() {
    const modes = [{ replace: true }, { ttl: this.hours(), extend: true, replace: true }, { reschedule: true }];
    const deduplication = { id: 'debounced', ...this.pick(modes) };
    return !isBull && this.call(this.queue, 'add', 'job', this.data(), { delay: this.hours(), deduplication });
  }

  // The first job starts at once, so that the next one is held.
  async hold() {
    if (isBull) return false;
    const isFirst = !(await this.queue.getDeduplicationJobId('held'));
    const deduplication = { id: 'held', keepLastIfActive: true };
    await this.call(this.queue, 'add', 'job', this.data(), { lifo: true, deduplication });
    if (isFirst) await this.take();
    return true;
  }
}

let programs = [];

await serve({
  async open(seeds) {
    programs = seeds.map((seed) => Object.assign(new Program({ name: `p${seed}`, seed, db: 0 }), { history: [] }));
    await Promise.all(programs.flatMap(({ queues }) => queues.map((queue) => queue.add('kept', {}, { delay: 100 * HOUR }))));
  },
  async play(steps) {
    const play = async (program, index) => {
      for (const number of steps[index]) await new RollbackStep(program, number, []).run();
    };
    await Promise.all(programs.map(play));
  },
  // The workers of these jobs are gone, so their locks expire, and the library requeues them.
  async stall(jobs) {
    for (const [prefix, name, id] of jobs) {
      const { queues, workers, redis } = programs.find(({ seed }) => prefix === `{p${seed}}`);
      const queue = queues.find((other) => other.name === name);
      await redis.del(queue.toKey(`${id}:lock`), queue.toKey('stalled-check'), queue.toKey('stalled'));
      await redis.sadd(queue.toKey('stalled'), id);
      await (isBull ? queue.moveUnlockedJobsToWait() : workers.get(queue).moveStalledJobsToWait());
    }
  },
  history: () => programs.map((program) => program.history),
});
