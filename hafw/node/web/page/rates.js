// Turn readings of counters into rates per second.

/** The rates of several named sets of counters, each from its last two readings. */
export class Rates {
  #last = new Map();

  /**
   * Store a reading, and return the rate of each counter by name.
   * The result is empty after the first reading, and after the counters were reset.
   */
  update(key, timeS, counters) {
    const before = this.#last.get(key);
    if (before?.timeS === timeS) return before.rates;
    const names = Object.keys(counters);
    const grew = before?.timeS < timeS && names.every((at) => counters[at] >= before.counters[at]);
    const rate = (name) => [name, (counters[name] - before.counters[name]) / (timeS - before.timeS)];
    const rates = grew ? Object.fromEntries(names.map(rate)) : {};
    this.#last.set(key, { timeS, counters, rates });
    return rates;
  }
}
