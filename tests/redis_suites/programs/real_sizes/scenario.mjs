// The arguments and the report of a program in JavaScript, as tests/redis_suites/real_sizes/scenarios.py defines them.

import { setTimeout as sleep } from "node:timers/promises";

const name = process.argv[2];
export const connection = { host: "127.0.0.1", port: Number(process.argv[3]) };
export const size = Number(process.argv[4]);
export const range = (length) => Array.from({ length }, (_, number) => number);
let seconds = 0;

export async function waitUntil(condition) {
  while (!(await condition())) await sleep(20);
}

/** Returns the result of `step`, and counts it as a part of the large step. */
export async function timed(step) {
  const began = performance.now();
  const result = await step();
  seconds += (performance.now() - began) / 1000;
  return result;
}

export async function run(scenarios) {
  const outcome = await scenarios[name]();
  console.log(JSON.stringify({ seconds, outcome }));
  process.exit();
}
