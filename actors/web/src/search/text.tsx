// The text of a record. It stays text: controls become signs, of ANSI only colours count, and links show their whole address.

import type { ComponentChild } from "preact";

const SPECIAL =
  /\x1b\[([\d;]{0,64})m|(https?:\/\/[!#-&(-;=?-[\]_a-z~]*[\w/=#])|[\0-\x08\x0b-\x1f\x7f-\x9f\xad\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u2069\ufeff]/g;

/** The colour after a sequence of SGR codes, from 0 to 7. Those of larger palettes are left out: they may be unreadable. */
function colourAfter(colour: number, sequence: string): number {
  const codes = sequence.split(";").map(Number);
  for (let code = codes.shift(); code !== undefined; code = codes.shift()) {
    if (code === 38 || code === 48) codes.splice(0, codes[0] === 5 ? 2 : 4);
    if (code === 0 || code === 38 || code === 39) colour = 0;
    else if ((code >= 30 && code <= 37) || (code >= 90 && code <= 97)) colour = code % 10;
  }
  return colour;
}

/** The character itself stays in the page, unseen and without effect, so a selection copies it. */
function sign(letter: string): ComponentChild {
  const code = letter.charCodeAt(0);
  const hex = code.toString(16).toUpperCase();
  return (
    <span class="sign" data-sign={code < 0x100 ? `\\x${hex.padStart(2, "0")}` : `U+${hex.padStart(4, "0")}`}>
      {letter}
    </span>
  );
}

/** `links` is false within a button or a link. */
export function visible(text: string, links = false): ComponentChild[] {
  const parts: ComponentChild[] = [];
  let [done, colour] = [0, 0];
  const plain = (piece: string) =>
    piece && parts.push(colour ? <span class={`colour-${colour}`}>{piece}</span> : piece);
  for (const { 0: found, 1: sequence, 2: url, index } of text.matchAll(SPECIAL)) {
    plain(text.slice(done, index));
    done = index + found.length;
    if (sequence !== undefined) colour = colourAfter(colour, sequence);
    else if (!url) parts.push(sign(found));
    else if (links)
      parts.push(
        <a href={url} target="_blank" rel="noopener noreferrer">
          {url}
        </a>,
      );
    else plain(url);
  }
  plain(text.slice(done));
  return parts;
}

/** The beginning of a text, not cut within a character. */
export const beginning = (text: string, most: number): string =>
  text.length > most ? text.slice(0, most).replace(/[\ud800-\udbff]$/, "") : text;

/** A value where there is room for one line. */
export const brief = (text: string): ComponentChild[] => visible(text.length > 200 ? `${beginning(text, 200)}…` : text);
