// Extends generator.mjs to every option of jobs, queues and workers that affects the keys.
import { HOUR, LOCK, Step, client, ignoringErrors, isBull, isOld, library, load } from './generator.mjs';

const { version } = load('/package.json');
export const isAtLeast = (release) => version.localeCompare(release, 'en', { numeric: true }) >= 0;

const PERIOD = 2400 * HOUR; // longer than any delay, so that the time of day does not change a program
const MAX_PRIORITY = isBull ? 2 ** 31 - 1 : 2 ** 21 - 1;
const OWN_IDS = ['order-0', 'order-1', 'tenant:42:mail', 'repeat:own:1', ...(isBull ? [700000, '700001'] : ['007'])];
const isScheduled = (id) => id.startsWith('repeat:') && !id.startsWith('repeat:own');

// The paths of the options that were passed to the library, such as `job.backoff.type`.
export const usedOptions = new Set();
function record(path, options) {
  usedOptions.add(path);
  if (options?.constructor === Object) for (const name in options) record(`${path}.${name}`, options[name]);
  return options;
}

// Connecting a worker costs as much as running a program. It reads these options for each job.
const workers = new Map();
function reuseWorker(key, name, processor, options) {
  if (!workers.has(key)) workers.set(key, ignoringErrors(new library.Worker(name, processor, options)));
  for (const option of ['name', 'limiter', 'metrics', 'maxStartedAttempts', 'removeOnComplete', 'removeOnFail']) {
    workers.get(key).opts[option] = options[option];
  }
  return workers.get(key);
}

export class FullProgram {
  constructor({ seed, db, prefix, processor }) {
    Object.assign(this, { seed, redis: client(db), calls: [], queues: [], workers: new Map() });
    const shared = { prefix, connection: this.redis, createClient: () => this.redis };
    for (const name of ['a', 'b']) {
      const step = new FullStep(this, name, []);
      const queue = new (library.Queue ?? library)(name, record('queue', { ...shared, ...step.queueOptions() }));
      this.queues.push(ignoringErrors(queue));
      if (isBull) {
        queue.handlers['*'] = processor; // `process` would start a loop with timers
      } else {
        const options = record('worker', { ...shared, ...step.workerOptions() });
        this.workers.set(queue, reuseWorker(`${db}/${prefix}/${name}`, name, processor, options));
      }
    }
    if (!isBull) this.flows = ignoringErrors(new library.FlowProducer(shared));
  }

  async waitUntilReady() {
    await Promise.all([...this.queues, ...this.workers.values()].map((part) => part.waitUntilReady?.() ?? part.isReady()));
  }

  async close() {
    if (!isBull) await Promise.all([...this.queues, this.flows].map((part) => part.close()));
  }

  async findLimiterCounters(queue) {
    const keys = queue.limiter ? await this.redis.keys(queue.toKey('limiter*')) : [];
    return keys.filter((key) => !/:(limited|index)$/.test(key));
  }

  async take(queue) {
    if (!isBull) return this.workers.get(queue).getNextJob(LOCK, { block: false });
    // Bull adds the limiter's TTL to a delay, which would make programs depend on the server's clock.
    const expiring = await this.findLimiterCounters(queue);
    await Promise.all(expiring.map((key) => this.redis.persist(key)));
    const job = await queue.moveToActive();
    await Promise.all(expiring.map((key) => this.redis.pexpire(key, HOUR)));
    return job;
  }
}

export class FullStep extends Step {
  data = () => ({ step: this.number, job: this.jobs++, plan: this.pick(['trial', 'paid']) });
  ownId = () => this.sometimes(3, { jobId: this.pick(OWN_IDS) });
  retention = () => this.pick([{ count: 2 }, { age: 36_000, count: 5, limit: 10 }]);
  removal = () => this.pick([true, 2, this.retention()]);
  maybeWait() {}

  // There are too many draws to compute a hash for each.
  below(limit) {
    this.state = ((this.state ?? 1 + super.below(2 ** 31 - 2)) * 48_271) % (2 ** 31 - 1);
    return this.state % limit;
  }

  get weights() {
    return { ...super.weights, add: 20, schedule: 3, unschedule: 1, runScheduled: 5, reuseId: 3, failAgain: 2 };
  }

  queueOptions() {
    const defaults = this.sometimes(6, { defaultJobOptions: { attempts: 2 } });
    if (!isBull) return { ...defaults, ...this.sometimes(4, { streams: { events: { maxLen: 5000 } } }) };
    const limiter = { max: 2, duration: HOUR, bounceBack: false, ...this.sometimes(4, { groupKey: 'plan' }) };
    return {
      ...defaults,
      ...this.sometimes(3, { limiter }),
      ...this.sometimes(4, { metrics: { maxDataPoints: 10 } }),
      settings: { lockDuration: HOUR },
    };
  }

  workerOptions() {
    return {
      autorun: false,
      skipStalledCheck: true,
      lockDuration: HOUR,
      ...this.sometimes(3, { name: 'worker' }),
      ...this.sometimes(4, { limiter: { max: 1000, duration: HOUR } }),
      ...this.sometimes(4, { metrics: { maxDataPoints: 10 } }),
      ...this.sometimes(4, { maxStartedAttempts: 2 }),
      ...this.sometimes(8, { removeOnComplete: this.retention() }),
      ...this.sometimes(8, { removeOnFail: this.retention() }),
    };
  }

  options() {
    const { removeOnComplete, ...options } = super.options();
    return {
      ...options,
      ...this.sometimes(12, { priority: MAX_PRIORITY }),
      ...this.sometimes(12, { attempts: 2, backoff: this.pick([HOUR, { type: 'fixed', delay: 4 * HOUR, jitter: 0.5 }]) }),
      ...this.sometimes(5, { removeOnComplete: this.removal() }),
      ...this.sometimes(12, { removeOnFail: this.removal() }),
      ...this.sometimes(12, { timestamp: Date.now() - 1005 }),
      ...this.sometimes(12, { keepLogs: 1, stackTraceLimit: 1, sizeLimit: 1000 }),
      ...this.sometimes(12, isBull ? { timeout: HOUR } : { telemetry: { metadata: 'trace', omitContext: false } }),
    };
  }

  childOptions() {
    const options = super.childOptions();
    return record('job', isOld && !options.removeDependencyOnFailure ? { ...options, ...this.sometimes(2, { failParentOnFailure: true }) } : options);
  }

  // The library may reject a call, such as the removal of a scheduler's job.
  async call(target, method, ...args) {
    if (method === 'add') record('job', args[2]);
    // Bull would generate a random ID.
    if (method === 'add' && target?.limiter?.groupKey) args[2].jobId ??= `grouped-${this.number}`;
    try {
      return await super.call(target, method, ...args);
    } catch (error) {
      if (method.startsWith('moveTo') || error instanceof TypeError) throw error;
      this.program.calls.push(`rejected: ${error.message}`);
      return true;
    }
  }

  deduplicate(id = `key-${this.below(3)}`, mode = undefined) {
    const ttl = this.hours();
    const modes = [{}, { ttl }, { ttl, extend: true }, { replace: true }, { keepLastIfActive: true }];
    modes.push({ ttl, extend: true, replace: true }, { replace: true, reschedule: false });
    const name = isBull || (!isAtLeast('6') && this.below(3) === 0) ? 'debounce' : 'deduplication';
    const options = { ...this.options(), [name]: { id, ...(mode ?? this.pick(modes)) } };
    return this.call(this.queue, 'add', 'job', this.data(), options);
  }

  schedule() {
    const yearly = { [isBull ? 'cron' : 'pattern']: `0 ${this.below(3)} 1 7 *`, ...this.sometimes(4, { tz: 'UTC' }) };
    const repeat = record('job.repeat', {
      ...this.pick([{ every: PERIOD }, { every: PERIOD, offset: 1000 }, yearly, { ...yearly, immediately: true }]),
      ...this.sometimes(2, { limit: 1 + this.below(2) }),
      ...this.pick([{}, {}, { startDate: Date.now() + HOUR }, { endDate: Date.now() + 9 * PERIOD }]),
    });
    const opts = { ...this.sometimes(2, { attempts: 2, backoff: this.hours() }), ...this.sometimes(4, { priority: 2 }) };
    const key = this.pick(['tick', 'tenant:42:daily']);
    const data = { step: this.number, plan: 'trial' };
    if (isOld || (!isAtLeast('6') && this.below(3) === 0)) {
      const named = isOld ? repeat : { ...repeat, ...this.sometimes(2, { key: `old-${key}` }) };
      return this.call(this.queue, 'add', 'tick', data, { ...opts, repeat: named });
    }
    return this.call(this.queue, 'upsertJobScheduler', key, repeat, { data, opts });
  }

  async pickJob(states, matchesId) {
    const id = this.pick((await this.queue.getRanges(states, 0, -1)).filter(matchesId));
    const job = id && (await this.queue.getJob(id));
    return job?.timestamp ? job : undefined;
  }

  async onJob(states, method, ...args) {
    return this.call(await this.pickJob(states, (id) => !isScheduled(id)), method, ...args);
  }

  async runScheduled() {
    if (await this.queue.isPaused()) return false;
    if (!(await this.call(await this.pickJob(['delayed'], isScheduled), 'promote'))) return false;
    await this.work();
    return true;
  }

  async reuseId() {
    const job = await this.pickJob(['waiting', 'delayed', 'failed'], (id) => OWN_IDS.some((own) => String(own) === id));
    const { jobId, delay, priority } = job?.opts ?? {};
    return (await this.call(job, 'remove')) && this.call(this.queue, 'add', 'job', this.data(), { jobId, delay, priority });
  }

  async failAgain() {
    if (!(await this.retry())) return false;
    const job = await this.take();
    return !job || this.fail(job);
  }

  // Its position does not depend on the other jobs.
  addPlain = () => this.call(this.queue, 'add', 'job', this.data(), {});

  async take() {
    const job = await this.program.take(this.queue);
    if (job?.opts.deduplication?.keepLastIfActive) await this.deduplicate(job.deduplicationId, { keepLastIfActive: true });
    return job;
  }

  async fail(job, error = new Error(`step ${this.number}`)) {
    try {
      return await super.fail(job, Object.assign(error, { stack: error.message }));
    } catch (refusal) {
      if (isBull || !/pending dependencies|Missing lock/.test(refusal.message)) throw refusal;
      await this.program.redis.set(job.queue.toKey(`${job.id}:lock`), LOCK); // the refused call has deleted it
      return this.call(job, 'moveToWaitingChildren', LOCK);
    }
  }
}

// Bull 3.11 lacks this getter.
if (isBull) {
  library.prototype.isPaused ??= async function () {
    return (await this.client.exists(this.toKey('meta-paused'))) === 1;
  };
}
