// Format numbers, times and addresses for people. An unknown value becomes a dash.

const UNKNOWN = "–";
const PREFIXES = ["", "k", "M", "G", "T", "P", "E"];
const NAMES_MAX = 3;

export function count(value) {
  return value == null ? UNKNOWN : value.toLocaleString("en");
}

/** Format a value with three digits and an SI prefix, such as "12.3 Mbit/s". */
export function scaled(value, unit = "") {
  if (value == null) return UNKNOWN;
  let step = 0;
  for (; value >= 999.5 && step < PREFIXES.length - 1; step++) value /= 1000;
  const digits = value < 1 ? value.toFixed(1) : value.toPrecision(3);
  return `${Number(digits)} ${PREFIXES[step]}${unit}`.trim();
}

export function plural(number, noun) {
  return `${count(number)} ${noun}${number === 1 ? "" : "s"}`;
}

/** Join the first few names, and count the rest. */
export function some(names) {
  const rest = names.length - NAMES_MAX;
  return names.slice(0, NAMES_MAX).join(", ") + (rest > 0 ? ` and ${rest} more` : "");
}

/** Format the time of day in the browser's time zone. */
export function clock(timeMs) {
  return new Date(timeMs).toLocaleTimeString("en-GB");
}

export function dateAndClock(timeMs) {
  const day = { day: "numeric", month: "short", year: "numeric", timeZoneName: "short" };
  const time = { hour: "2-digit", minute: "2-digit", second: "2-digit" };
  return new Date(timeMs).toLocaleString("en-GB", { ...day, ...time });
}

export function ago(timeMs) {
  const seconds = Math.max(0, (Date.now() - timeMs) / 1000);
  const units = [[86400, "days"], [3600, "h"], [60, "min"]];
  const [size, unit] = units.find(([length]) => seconds >= 2 * length) ?? [1, "s"];
  return `${Math.floor(seconds / size)} ${unit} ago`;
}

export function endpoint(host, port) {
  if (port == null) return host;
  return host.includes(":") ? `[${host}]:${port}` : `${host}:${port}`;
}
