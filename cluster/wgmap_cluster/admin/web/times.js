// Reads and writes the end dates that people type, as cli/times.py does.

const UNITS_S = { s: 1, m: 60, min: 60, h: 3600, d: 86400 };
export const EXAMPLES = "4h, 3d, 18:00, 2027-01-15 or 2027-01-15 18:00";

// Format a time as 2027-01-15 18:00:00, in the browser's time zone.
export function localText(time) {
  return new Date(time).toLocaleString("sv-SE");
}

// Return the Date for a duration, a day, which is included, or a time. Throws an error about the field `until`.
export function parseEnd(text) {
  const end = endOf(text);
  if (Number.isNaN(end.getTime())) throw new Error(`until: is not like ${EXAMPLES}`);
  if (end <= Date.now()) throw new Error("until: has passed");
  return end;
}

function endOf(text) {
  const [, count, unit] = /^(\d+) ?(s|m|min|h|d)$/.exec(text) ?? [];
  if (unit) return new Date(Date.now() + 1000 * count * UNITS_S[unit]);
  if (/^\d\d?:\d\d$/.test(text)) {
    const today = new Date(`${localText(Date.now()).slice(0, 10)}T${text.padStart(5, "0")}`);
    return today > Date.now() ? today : dayAfter(today);
  }
  const [, day, time] = /^(\d{4}-\d\d-\d\d)(?:[T ](\d\d:\d\d\S*))?$/.exec(text) ?? [];
  const midnight = new Date(`${day}T00:00`);
  if (!localText(midnight).startsWith(day)) return new Date(NaN); // Browsers take 31 February for a day in March.
  return time ? new Date(`${day}T${time}`) : dayAfter(midnight);
}

function dayAfter(time) {
  return new Date(time.setDate(time.getDate() + 1));
}
