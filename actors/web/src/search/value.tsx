// A field value, with filter links and an action menu.

import { address, type Address, Link } from "../address";
import { useStore } from "../store";
import { menu } from "../ui/dialog";
import { endsTextSelection } from "../ui/keys";
import { copy } from "../ui/notice";
import { columnsOf, toggledColumns } from "./columns";
import { isLogql } from "./logql";
import type { Line } from "./records";
import { withValue } from "./refine";
import { truncate, brief } from "./text";

interface ValueProps {
  name: string;
  value: string;
  /** Samples that have the name. */
  lines: Line[];
  highlight?: RegExp;
}

export function Value({ name, value, lines, highlight }: ValueProps) {
  const { q = "", columns } = useStore(address);
  const filtered = (include: boolean): Address => ({
    q: withValue({ text: q, plain: !isLogql(q) }, name, value, include, lines),
    line: "",
  });
  const label = `${name} ${truncate(value, 80)}`;
  const showMenu = (event: MouseEvent) =>
    endsTextSelection(event) ||
    menu(event, label, [
      <Link to={filtered(true)}>Filter for this value</Link>,
      <Link to={filtered(false)}>Filter out this value</Link>,
      <button onClick={() => copy(value)}>Copy</button>,
      <Link to={{ columns: toggledColumns(columns, name) }}>
        {columnsOf(columns).includes(name) ? "Hide column" : "Show as column"}
      </Link>,
    ]);
  return (
    <span class="value">
      <Link to={filtered(true)} label={`Filter for ${label}`}>
        =
      </Link>
      <Link to={filtered(false)} label={`Filter out ${label}`}>
        ≠
      </Link>
      <button aria-haspopup="dialog" onClick={showMenu}>
        {value.trim() ? brief(value, highlight) : <span class="faint">empty</span>}
      </button>
    </span>
  );
}
