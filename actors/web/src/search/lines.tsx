// A long list of lines. All of them are in the DOM, so the browser's find, selection and copying work.
//
// The browser skips rendering for off-screen blocks of lines, and for whole groups of blocks. A full block never changes.

import { address, go } from "../address";
import { zone } from "../settings";
import type { Zone } from "../time";
import { endsTextSelection } from "../ui/keys";
import { copy } from "../ui/notice";
import { pure, sameFields } from "../ui/pure";
import { LineDetails } from "./details";
import { idOf, type Line } from "./records";
import { columnsOf, row } from "./row";

const BLOCK_LINES = 50;
const GROUP_BLOCKS = 40;

export interface Block {
  number: number;
  lines: Line[];
}

/** Returns the blocks with `lines` appended. */
export function appended(blocks: Block[], lines: Line[]): Block[] {
  const last = blocks.at(-1) ?? { number: 0, lines: [] };
  const [all, more] = [blocks.slice(0, -1), last.lines.concat(lines)];
  for (let at = 0; at < more.length; at += BLOCK_LINES)
    all.push({ number: last.number + at / BLOCK_LINES, lines: more.slice(at, at + BLOCK_LINES) });
  return all;
}

/** Returns the newest blocks, holding about `lines` lines. */
export const newest = (blocks: Block[], lines: number): Block[] => blocks.slice(-Math.ceil(lines / BLOCK_LINES) - 1);

export const countOf = (blocks: Block[]): number =>
  Math.max(blocks.length - 1, 0) * BLOCK_LINES + (blocks.at(-1)?.lines.length ?? 0);

export const timeOf = (id = ""): bigint => BigInt(/^\d+/.exec(id)?.[0] ?? -1);

/** The most recently opened line. The URL cannot distinguish identical lines. */
let clicked: Line | undefined;

function find(blocks: Block[], id?: string): Line | undefined {
  if (!id) return undefined;
  const at = timeOf(id);
  const equal = blocks.flatMap(({ lines }) => lines.filter((line) => line.at === at && idOf(line) === id));
  return equal.find((line) => line === clicked) ?? equal[0];
}

interface BlockProps {
  lines: Line[];
  open?: Line;
  columns?: string;
  zone: Zone;
}

const BlockView = pure(({ lines, open, columns, zone }: BlockProps) => {
  const names = columnsOf(columns);
  const lineAt = ({ target, currentTarget }: Event) => {
    const rows = [...(currentTarget as Element).querySelectorAll(":scope > .line")];
    return lines[rows.indexOf((target as Element).closest("a, button, .line") as Element)];
  };
  const toggle = (line?: Line) => {
    if (!line) return;
    clicked = line;
    go({ line: line === open ? "" : idOf(line) });
  };
  const pressed = (event: KeyboardEvent) => {
    const line = lineAt(event);
    if (event.key === "Enter") toggle(line);
    else if (line && event.key === "c" && getSelection()?.isCollapsed) copy(line.text);
  };
  return (
    <div
      class="block"
      style={{ "--lines": lines.length }}
      onClick={(event) => endsTextSelection(event) || toggle(lineAt(event))}
      onKeyDown={pressed}
    >
      {lines.flatMap((line, at) => [
        row(line, at, names, zone, line === open),
        line === open && <LineDetails key="opened" line={line} />,
      ])}
    </div>
  );
}, sameFields);

function moveInLines(event: KeyboardEvent): void {
  const [list, from] = [event.currentTarget as Element, event.target as Element];
  if ((event.key !== "ArrowDown" && event.key !== "ArrowUp") || (from !== list && !from.matches(".line"))) return;
  const rows = document.createTreeWalker(list, NodeFilter.SHOW_ELEMENT, (node) =>
    (node as Element).matches(".block > .line") ? NodeFilter.FILTER_ACCEPT : NodeFilter.FILTER_SKIP,
  );
  rows.currentNode = from;
  const next = event.key === "ArrowDown" ? rows.nextNode() : rows.previousNode();
  if (!(next instanceof HTMLElement)) return;
  event.preventDefault();
  next.focus();
}

export function Lines({ blocks }: { blocks: Block[] }) {
  const { line, columns } = address.value;
  const open = find(blocks, line);
  const groups = [...Map.groupBy(blocks, ({ number }) => Math.floor(number / GROUP_BLOCKS))];
  return (
    <section class="lines" aria-label="Lines" tabIndex={0} onKeyDown={moveInLines}>
      {groups.map(([key, group]) => (
        <div key={key} class="block-group" style={{ "--lines": countOf(group) }}>
          {group.map(({ number, lines }) => (
            <BlockView
              key={number}
              lines={lines}
              open={open && lines.includes(open) ? open : undefined}
              columns={columns}
              zone={zone.value}
            />
          ))}
        </div>
      ))}
    </section>
  );
}
