// The query: a text area over a coloured copy of its text, with suggestions. Nothing runs before Enter.

import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { useAnswer } from "../ui/answer";
import { fitting, gapAt, wordsOf } from "./complete";
import { tokens } from "./logql";
import type { Range } from "./range";

interface EditorProps {
  text: string;
  /** Where the text is wrong. */
  wrongAt?: number;
  range?: Range;
  edit: (text: string) => void;
  /** Takes back a change that was not typed; says whether there was one. */
  undo: () => boolean;
  run: () => void;
}

function Coloured({ text, wrongAt = -1 }: Pick<EditorProps, "text" | "wrongAt">) {
  return (
    <pre aria-hidden>
      {tokens(`${text} `).map(({ kind, text, from, to }) =>
        from <= wrongAt && wrongAt < to ? <mark>{text}</mark> : <span class={`token-${kind}`}>{text}</span>,
      )}
    </pre>
  );
}

export function Editor({ text, wrongAt, range, edit, undo, run }: EditorProps) {
  const area = useRef<HTMLTextAreaElement>(null);
  // No caret: no suggestions.
  const [{ caret, chosen }, suggest] = useState<{ caret?: number; chosen: number }>({ chosen: 0 });
  const gap = caret === undefined ? undefined : gapAt(text, caret);
  const { value = [] } = useAnswer((signal) => wordsOf(gap, range, signal), [JSON.stringify(gap?.source)]);
  const words = gap ? fitting(value, gap.typed) : [];
  const close = () => suggest({ chosen: 0 });
  const open = () => suggest({ caret: area.current?.selectionStart, chosen: 0 });
  useLayoutEffect(
    () => void document.getElementById(`suggestion-${chosen}`)?.scrollIntoView({ block: "nearest" }),
    [chosen],
  );
  const take = (word = "") => {
    if (!gap) return;
    area.current?.setSelectionRange(gap.from, gap.to);
    // Unlike a new value, this keeps the browser's undo.
    document.execCommand("insertText", false, gap.write(word));
    if (!gap.write(word).endsWith("=")) close();
  };
  const pressed = (event: KeyboardEvent) => {
    const { key, shiftKey, ctrlKey, metaKey, isComposing } = event;
    const step = { ArrowDown: 1, ArrowUp: words.length - 1 }[key];
    if (isComposing || shiftKey) return;
    if (["Enter", "Escape", "ArrowLeft", "ArrowRight", "Home", "End"].includes(key)) close();
    if (key === "Enter") run();
    else if (key === " " && ctrlKey) open();
    else if (words.length && key === "Tab") take(words[chosen]);
    else if (words.length && step !== undefined) suggest({ caret, chosen: (chosen + step) % words.length });
    else if (key === "Escape" && !words.length) area.current?.blur();
    else if (!(key === "z" && (ctrlKey || metaKey) && undo())) return;
    event.preventDefault();
  };
  const typed = () => {
    edit(area.current?.value ?? "");
    open();
  };
  const listed = words.length > 0 && {
    "aria-controls": "suggestions",
    "aria-activedescendant": `suggestion-${chosen}`,
  };
  return (
    <div class="editor">
      <Coloured text={text} wrongAt={wrongAt} />
      <textarea
        id="filter"
        ref={area}
        rows={1}
        value={text}
        aria-label="Query"
        aria-autocomplete="list"
        aria-invalid={wrongAt !== undefined}
        {...listed}
        placeholder="Text, or LogQL: begin with {"
        spellcheck={false}
        autocapitalize="off"
        onInput={typed}
        onKeyDown={pressed}
        onBlur={close}
        onClick={close}
      />
      {listed && <Suggestions words={words} chosen={chosen} take={take} />}
    </div>
  );
}

const Suggestions = ({ words, chosen, take }: { words: string[]; chosen: number; take: (word: string) => void }) => (
  <ul
    id="suggestions"
    role="listbox"
    aria-label="Suggestions"
    tabIndex={0}
    onMouseDown={(event) => event.preventDefault()}
  >
    {words.map((word, at) => (
      <li id={`suggestion-${at}`} role="option" aria-selected={at === chosen} onClick={() => take(word)}>
        {word}
      </li>
    ))}
  </ul>
);
