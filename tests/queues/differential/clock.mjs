// Controls the libraries' time and randomness, so that both copies of a program write the same keys.
// Import this before a library.
import crypto from 'node:crypto';

let now = Date.now();
let label = '';
let draws = 0;

export function setClock(time, seed) {
  [now, label, draws] = [time, seed, 0];
}

const draw = () => crypto.createHash('md5').update(`${label}/${draws++}`).digest('hex');
globalThis.Date = new Proxy(Date, { construct: (Real, args) => (args.length > 0 ? new Real(...args) : new Real(now)) });
Date.now = () => now;
Math.random = () => 0.5;
crypto.randomUUID = () => draw().replace(/(.{8})(.{4})(.{4})(.{4})/, '$1-$2-$3-$4-');
