// A Markdown parser that leaves arithmetic, formulas, paths and identifiers alone. In doubt, a mark stays text.

import MarkdownIt from "./vendor/markdown-it.esm.min.mjs";

const WEB_ADDRESS = /^https?:\/\/[^/@]+(?:[/?#]|$)/i; // without a user name, which can pose as the host
// An asterisk is emphasis only at the edge of a word. It is tested with the two characters before it, and those after.
const BEFORE_OPENING = /(?:^|[\s"'“‘«—|~\p{sc=Han}\p{sc=Hira}\p{sc=Kana}\u3000-\u303f\uff00-\uffef]|(?:^|\s)[([])$/u;
const AFTER_OPENING = /^(?!args\b|kwargs\b|argv\b)[\p{L}\p{N}\p{Extended_Pictographic}"'“‘«`[$\\]/u;
const BEFORE_CLOSING = /[^\s/\\^(,]$/;
const AFTER_CLOSING =
  /^(?:$|[\s"'”’»—|~\p{sc=Han}\p{sc=Hira}\p{sc=Kana}\u3000-\u303f\uff00-\uffef]|[.,;:!?)\]]+(?:\W|$))/u;
// Lines that only look like lists or quotations, such as "+ 30" in a sum, and those of a displayed formula.
const ARITHMETIC_LINE = /^( {0,3})(?=(?:[-+*>] +[\d(.][\d ()+*/=.,^-]*|\d+[.)] *)$)/gm;
const FORMULA = /^ *(?:\$\$|\\\[)[^\n]*(?:\n(?! *(?:\$\$|\\\]|```|\r?$))[^\n]*)*/gm;
const TEXT_LINE = "\ufdd0"; // a noncharacter, behind which no block begins

// Escapes and entities would remove characters. Link definitions would change blocks that are already rendered.
const parser = new MarkdownIt({ html: false, breaks: true }).disable(["escape", "entity", "reference", "lheading"]);
parser.validateLink = (address) => WEB_ADDRESS.test(address);
// Underscores are always text, and so are brackets without a web address, as in `table[i](x)`.
parser.inline.ruler.before("emphasis", "literal_marks", (state, isSilent) => {
  const { src, pos } = state;
  const rest = src.slice(pos, state.posMax);
  const [marks] = /^(?:\*+|_+|!?\[(?!(?:[^[\]]|\[[^[\]]*\])*\]\(https?:))/.exec(rest) ?? [""];
  const [before, after] = [src.slice(Math.max(0, pos - 2), pos), src.slice(pos + marks.length)];
  const opens = BEFORE_OPENING.test(before) && AFTER_OPENING.test(after);
  const closes = BEFORE_CLOSING.test(before) && AFTER_CLOSING.test(after);
  if (!marks || (marks[0] === "*" && (opens || closes))) return false;
  if (!isSilent) state.pending += marks;
  state.pos += marks.length;
  return true;
});

/** @param {string} source */
export function parse(source) {
  /** @param {string} formula */
  const markLines = (formula) => formula.replace(/\n */g, `$&${TEXT_LINE}`);
  return parser.parse(source.replace(FORMULA, markLines).replace(ARITHMETIC_LINE, `$1${TEXT_LINE}`), {});
}

/** @param {{content: string}} token */
export function textOf({ content }) {
  return content.replaceAll(TEXT_LINE, "");
}
