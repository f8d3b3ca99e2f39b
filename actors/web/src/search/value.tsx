// A field value, with filter links and an action menu.

import { address, type Address, Link } from "../address";
import { useStore } from "../store";
import { menu } from "../ui/dialog";
import { endsTextSelection } from "../ui/keys";
import { copy } from "../ui/notice";
import { asLogql, type Field, withField, withFilter } from "./logql";
import { columnsOf } from "./row";
import { truncate, brief } from "./text";

export function Value({ field, value }: { field: Field; value: string }) {
  const { q = "", columns } = useStore(address);
  const [query, names] = [asLogql(q), columnsOf(columns)];
  const filtered = (operator: "=" | "!="): Address => ({ q: withFilter(query, field, operator, value), line: "" });
  const isColumn = names.includes(field.name);
  const toggled = isColumn ? names.filter((name) => name !== field.name) : [...names, field.name];
  const label = `${field.name} ${truncate(value, 80)}`;
  const showMenu = (event: MouseEvent) =>
    endsTextSelection(event) ||
    menu(event, label, [
      <Link to={filtered("=")}>Filter for this value</Link>,
      <Link to={filtered("!=")}>Filter out this value</Link>,
      <button onClick={() => copy(value)}>Copy</button>,
      <Link to={{ q: withField(query, field), columns: toggled.join(",") || "," }}>
        {isColumn ? "Hide column" : "Show as column"}
      </Link>,
    ]);
  return (
    <span class="value">
      <Link to={filtered("=")} label={`Filter for ${label}`}>
        =
      </Link>
      <Link to={filtered("!=")} label={`Filter out ${label}`}>
        ≠
      </Link>
      <button aria-haspopup="dialog" onClick={showMenu}>
        {value.trim() ? brief(value) : <span class="faint">empty</span>}
      </button>
    </span>
  );
}
