/** Hands out a fixed number of permits, in the order in which they were requested. */
export class Semaphore {
  #free;
  #waiters = new Set();
  /** A new iterator would have to skip all deleted waiters, which takes quadratic time in a burst. */
  #queue = this.#waiters.values();

  constructor(permits) {
    this.#free = permits;
  }

  /** Returns whether it got a permit before the timeout or the abort. */
  async acquire(timeoutMs, signal) {
    if (this.#free > 0) {
      this.#free -= 1;
      return true;
    }
    return new Promise((resolve) => {
      const finish = (hasPermit) => {
        clearTimeout(timer);
        signal.removeEventListener("abort", giveUp);
        this.#waiters.delete(finish);
        resolve(hasPermit);
      };
      const giveUp = () => finish(false);
      const timer = setTimeout(giveUp, Math.max(timeoutMs, 0));
      signal.addEventListener("abort", giveUp);
      this.#waiters.add(finish);
    });
  }

  release() {
    if (this.#waiters.size > 0) this.#queue.next().value(true);
    else this.#free += 1;
  }
}
