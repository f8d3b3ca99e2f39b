// The value of a field, and what a click makes of it.

import { address, type Address, Link } from "../address";
import { useStore } from "../store";
import { menu } from "../ui/dialog";
import { selects } from "../ui/keys";
import { copy } from "../ui/notice";
import { asLogql, type Field, withField, withFilter } from "./logql";
import { columnsOf } from "./row";
import { beginning, brief } from "./text";

export function Value({ field, value }: { field: Field; value: string }) {
  const { q = "", columns } = useStore(address);
  const [query, names] = [asLogql(q), columnsOf(columns)];
  const filtered = (sign: "=" | "!="): Address => ({ q: withFilter(query, field, sign, value), line: "" });
  const isColumn = names.includes(field.name);
  const toggled = isColumn ? names.filter((name) => name !== field.name) : [...names, field.name];
  const named = `${field.name} ${beginning(value, 80)}`;
  const offer = (event: MouseEvent) =>
    selects(event) ||
    menu(event, named, [
      <Link to={filtered("=")}>Only this</Link>,
      <Link to={filtered("!=")}>Without this</Link>,
      <button onClick={() => copy(value)}>Copy</button>,
      <Link to={{ q: withField(query, field), columns: toggled.join(",") || "," }}>
        {isColumn ? "Hide column" : "Show as column"}
      </Link>,
    ]);
  return (
    <span class="value">
      <Link to={filtered("=")} label={`Only ${named}`}>
        =
      </Link>
      <Link to={filtered("!=")} label={`Without ${named}`}>
        ≠
      </Link>
      <button aria-haspopup="dialog" onClick={offer}>
        {value.trim() ? brief(value) : <span class="faint">empty</span>}
      </button>
    </span>
  );
}
