// Values as text for people.

const integers = new Intl.NumberFormat("en-US");
const compactNumbers = new Intl.NumberFormat("en-US", { notation: "compact", maximumFractionDigits: 1 });
const cents = new Intl.NumberFormat("en-US", { style: "currency", currency: "USD" });
const smallAmounts = new Intl.NumberFormat("en-US", { style: "currency", currency: "USD", maximumSignificantDigits: 2 });
const days = new Intl.DateTimeFormat("en-US", { month: "short", day: "numeric" });

export const count = (number) => integers.format(number);
export const compact = (number) => (number < 10_000 ? count(number) : compactNumbers.format(number));
export const dollars = (amount) => (amount > 0 && amount < 0.1 ? smallAmounts : cents).format(amount);
export const percent = (share) => `${share < 1 ? Math.min(99, Math.round(share * 100)) : Math.round(share * 100)}%`;
export const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;

export function bytes(number) {
  const power = Math.max(0, Math.min(4, Math.floor(Math.log2(number || 1) / 10)));
  const value = number / 1024 ** power;
  return `${value.toFixed(power && value < 10 ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

export function duration(ms) {
  if (ms < 1_000) return `${Math.max(0, Math.round(ms))} ms`;
  if (ms < 60_000) return `${(ms / 1_000).toFixed(ms < 10_000 ? 1 : 0)} s`;
  if (ms < 7_200_000) return `${Math.round(ms / 60_000)} min`;
  return ms < 172_800_000 ? `${Math.round(ms / 3_600_000)} h` : `${Math.round(ms / 86_400_000)} days`;
}

/** The time from `start` until `end`, or until now. */
export const elapsed = (start, end) => duration((end ? Date.parse(end) : Date.now()) - Date.parse(start));

export function relative(time) {
  const ms = Date.now() - Date.parse(time);
  if (Math.abs(ms) < 10_000) return "just now";
  return ms > 0 ? `${duration(ms)} ago` : `in ${duration(-ms)}`;
}

export const day = (time) => days.format(new Date(time));

/** The local time of day, with the date unless that is today. */
export function clock(time) {
  const date = new Date(time);
  return (date.toDateString() === new Date().toDateString() ? "" : `${day(date)} `) + date.toTimeString().slice(0, 8);
}

const REFERENCE_FIELDS = ["$blob", "size", "media_type", "name", "encoding", "contains"];

export const isReference = (value) => typeof value?.$blob === "string" && /^sha256:[\da-f]{64}$/.test(value.$blob);

/** Whether a description can replace a value. Further fields beside `$blob` must stay visible, for example to an approver. */
export const isOnlyReference = (value) => isReference(value) && Object.keys(value).every((key) => REFERENCE_FIELDS.includes(key));

/** The `name` of a blob, without a path or characters that could disguise its extension, and its type and size as `details`. */
export function describeFile({ $blob, name, media_type, size, encoding }) {
  const printable = (text) => (typeof text === "string" ? text.slice(-120).replace(/\p{C}/gu, "").trim() : "");
  return {
    name: printable(name).split(/[/\\]/).at(-1) || $blob.slice("sha256:".length).slice(0, 12) + (encoding === "json" ? ".json" : ""),
    details: [printable(media_type), Number.isSafeInteger(size) && size >= 0 && bytes(size)].filter(Boolean),
  };
}

/**
 * A text as it is, and any other value as JSON in which files are described. The result is cut after `length + 1`
 * characters, and the work stops there, so that a huge value from an agent costs no more than a small one.
 */
export function excerpt(value, length, indent = "") {
  if (typeof value === "string") return value.slice(0, length + 1);
  let text = "";
  const quoted = (string) => JSON.stringify(string.slice(0, length));
  const add = (item, margin) => {
    if (typeof item !== "object" || item === null || JSON.isRawJSON?.(item)) {
      text += typeof item === "string" ? quoted(item) : JSON.stringify(item ?? null);
      return;
    }
    if (isOnlyReference(item)) {
      const { name, details } = describeFile(item);
      text += `<file ${[name, ...details].join(", ")}>`;
      return;
    }
    const [isArray, start] = [Array.isArray(item), text.length];
    text += isArray ? "[" : "{";
    for (const key of isArray ? item.keys() : Object.keys(item)) {
      if (text.length > length) return;
      text += (text.length > start + 1 ? "," : "") + margin + indent + (isArray ? "" : `${quoted(key)}:${indent && " "}`);
      add(item[key], margin + indent);
    }
    text += (text.length > start + 1 ? margin : "") + (isArray ? "]" : "}");
  };
  add(value, indent && "\n");
  return text.slice(0, length + 1);
}

/** Any JSON value as one line of at most `length` characters. */
export function line(value, length = 160) {
  const text = excerpt(value, length);
  return (text.length > length ? `${text.slice(0, length)}…` : text).replace(/\s+/g, " ");
}

/** An id that is or begins with a UUID keeps only the first digits of that. */
export const shortId = (id) => line(id.replace(/^([\da-f]{8})-?([\da-f]{4}-?){3}[\da-f]{12}(?=:|$)/, "$1"), 40);
