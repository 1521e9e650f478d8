// Runs tests in JavaScript: gives them our port, and records each outcome.

import { readFileSync, writeFileSync } from "node:fs";
import { setTimeout } from "node:timers/promises";

const PLAN = JSON.parse(readFileSync(process.env.SUITE_PLAN));
const TEST_SECONDS_MAX = 120;

export const port = PLAN.port;

/** Runs those of `tests`, an object of async functions by name, that the plan wants. Then it ends the process. */
export async function run(tests) {
  const wanted = Object.keys(tests).filter((test) => !PLAN.only.length || PLAN.only.includes(test));
  const lines = [];
  for (const test of wanted) {
    const timeout = setTimeout(TEST_SECONDS_MAX * 1000).then(() => Promise.reject(new Error("timeout")));
    try {
      await Promise.race([tests[test](), timeout]);
      lines.push({ test, outcome: "passed" });
    } catch (error) {
      console.error(test, error);
      lines.push({ test, outcome: "failed", reason: error.message });
    }
  }
  writeFileSync(PLAN.results, [...lines, wanted.length].map((line) => JSON.stringify(line)).join("\n"));
  process.exit();
}
