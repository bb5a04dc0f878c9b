/* Turns stored bytes into text and back. Keys and values are strings with one character per byte.
   Invariant: different bytes never get the same text, and no stored number passes through a JavaScript number. */
const utf8 = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }); // ignoreBOM keeps the mark
const bytesOf = (data) => Uint8Array.from(data, (character) => character.charCodeAt(0));
const fromText = (text) => Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join("");
const hexOf = (byte) => byte.charCodeAt(0).toString(16).padStart(2, "0");
const percent = (data) => data.replace(/[^A-Za-z0-9_~-]/g, (byte) => `%${hexOf(byte).toUpperCase()}`);
const decodeField = (item, name) => (item[name] !== undefined ? fromText(item[name]) : atob(item[`${name}_base64`] ?? ""));

/* Null if the bytes are not UTF-8. */
function toText(data) {
  try { return utf8.decode(bytesOf(data)); } catch { return null; }
}

/* Escaped text: \xHH is one byte. It stands for what cannot be seen, and for a backslash that would begin an escape. */
const UNSEEN = /[\p{Cc}\p{Cf}\p{Z}]|\\(?=x[0-9a-fA-F]{2})/gu;
function escaped(data, literal) {
  const escape = (part) => Array.from(part, (byte) => `\\x${hexOf(byte)}`).join("");
  const visible = (text) => text.replace(UNSEEN, (character) => (literal.includes(character) ? character : escape(fromText(character))));
  const text = toText(data);
  return text === null ? data.split(/([\x80-\xff]+)/).map((part, at) => (at % 2 ? escape(part) : visible(part))).join("") : visible(text);
}
const unescaped = (text) => fromText(text).replace(/\\x([0-9a-fA-F]{2})/g, (_, hex) => String.fromCharCode(parseInt(hex, 16)));
const keyText = (key) => escaped(key, " ").replace(/^ | $|(?<= ) /g, "\\x20");

/* -- values -- */

const BOM = "\xef\xbb\xbf";
const isBinary = (value) => /[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]/.test(value) || toText(value) === null;
const layoutOf = (value) => ({ mark: value.startsWith(BOM), crlf: value.includes("\r\n") });
const layoutText = ({ mark, crlf }) => [crlf && "CRLF line ends", mark && "byte order mark"].filter(Boolean).join(", ");

/* How a value is written in a text field, which turns every line end into LF. `read` throws an Error for the user. */
const FORMS = {
  text: {
    write: (value, { mark }) => (isBinary(value) ? "" : toText(value.slice(mark ? BOM.length : 0)).replace(/\r\n?/g, "\n")),
    read: (text, { mark, crlf }) => (mark ? BOM : "") + fromText(crlf ? text.replaceAll("\n", "\r\n") : text),
  },
  escaped: { write: (value) => escaped(value, " \t\n"), read: unescaped },
  hex: {
    write: (value) => Array.from(value, (byte, at) => (!at ? "" : at % 16 ? " " : "\n") + hexOf(byte)).join(""),
    read(text) {
      if (text.split(/\s+/).some((word) => word.length % 2 || /[^0-9a-f]/i.test(word))) throw new Error("Each byte needs two hexadecimal digits, as in 00 ff.");
      return text.replace(/\s/g, "").replace(/../g, (hex) => String.fromCharCode(parseInt(hex, 16)));
    },
  },
};

/* The forms that give the value back unchanged, the most readable first. */
function formsOf(value) {
  const layout = layoutOf(value);
  if (isBinary(value)) return ["hex", "escaped"];
  return FORMS.text.read(FORMS.text.write(value, layout), layout) === value ? ["text", "escaped", "hex"] : ["escaped", "hex"];
}

function hexDump(value) {
  const rows = [];
  for (let at = 0; at < value.length; at += 16) {
    const part = value.slice(at, at + 16);
    rows.push(`${at.toString(16).padStart(6, "0")}  ${FORMS.hex.write(part).padEnd(47)}  ${part.replace(/[^\x20-\x7e]/g, ".")}`);
  }
  return rows.join("\n");
}

/* -- JSON, as text: parsing would round numbers, reorder keys and drop repeated ones -- */

const INDENTS_MAX = 20; // or deep nesting would make the text's size quadratic
const jsonTokens = (json) => json.match(/"[^"\\]*(?:\\.[^"\\]*)*"|[{}[\],:]|[^\s{}[\],:"]+/g) ?? [];
const nesting = (token) => (token === "{" || token === "[" ? 1 : token === "}" || token === "]" ? -1 : 0);

function isJson(text) {
  try { JSON.parse(text); return true; } catch { return false; }
}

/* Changes only the white space between the tokens of valid JSON. */
function indented(json) {
  let depth = 0;
  return jsonTokens(json).map((token, at, tokens) => {
    const before = tokens[at - 1], opened = nesting(before) > 0, closes = nesting(token) < 0;
    depth += opened - closes;
    if (opened !== closes || before === ",") return `\n${"  ".repeat(Math.min(depth, INDENTS_MAX))}${token}`;
    return before === ":" ? ` ${token}` : token;
  }).join("");
}

/* Like JSON.parse, but a member stays JSON text if `kept` matches its path: the quoted names, without array indexes. */
function parseExcept(json, kept) {
  const tokens = jsonTokens(json), path = [], parts = [];
  for (let at = 0; at < tokens.length; at += 1) {
    parts.push(tokens[at]);
    if (tokens[at] === "{") path.push("");
    else if (tokens[at] === "}") path.pop();
    else if (tokens[at] === ":" && kept.test((path.fill(tokens[at - 1], -1)).join("."))) {
      const first = at + 1;
      let depth = 0;
      do depth += nesting(tokens[at += 1]); while (depth > 0 && at < tokens.length);
      parts.push(JSON.stringify(tokens.slice(first, at + 1).join("")));
    }
  }
  return JSON.parse(parts.join(""));
}
