// A live tail, the newest line at the bottom. While it is paused nothing in the list moves.

import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { address, go } from "../address";
import { counted, number } from "../format";
import { Store, useStore } from "../store";
import { useKeys } from "../ui/keys";
import { follow } from "./follow";
import { appended, type Block, Lines, newest } from "./lines";
import type { Line, Question } from "./records";

/** Lines that are shown, and that wait in a pause. */
const KEPT_MAX = 5000;
const DRAW_MS = 60;
/** Screen readers hear a count so often, and no line. */
const ANNOUNCE_MS = 5000;

/** The lines that are shown, and those that wait. */
class Backlog extends Store<Block[]> {
  paused = false;
  waiting: Line[] = [];
  dropped = 0;
  unannounced = 0;
  private drawing = 0;

  add(lines: Line[]): void {
    this.waiting.push(...lines);
    this.dropped += this.waiting.splice(0, Math.max(this.waiting.length - KEPT_MAX, 0)).length;
    this.unannounced += lines.length;
    if (this.drawing) return;
    // The first lines are drawn at once, those that follow closely together.
    this.show(this.paused);
    this.drawing = window.setTimeout(() => {
      this.drawing = 0;
      this.show(this.paused);
    }, DRAW_MS);
  }

  show(paused: boolean): void {
    this.paused = paused;
    if (!paused) this.dropped = 0;
    this.set(paused ? this.value : newest(appended(this.value, this.waiting.splice(0)), KEPT_MAX));
  }
}

function Announcer({ backlog }: { backlog: Backlog }) {
  const [count, setCount] = useState(0);
  useEffect(() => {
    const timer = setInterval(() => {
      setCount(backlog.unannounced);
      backlog.unannounced = 0;
    }, ANNOUNCE_MS);
    return () => clearInterval(timer);
  }, []);
  return (
    <span class="unseen" role="status">
      {count > 0 && counted(count, "new line")}
    </span>
  );
}

export function Tail({ question, fail }: { question: Question; fail: (why: string) => void }) {
  const [backlog] = useState(() => new Backlog([]));
  const blocks = useStore(backlog);
  const [{ why, broke }, setState] = useState({ why: "Connecting…", broke: false });
  const box = useRef<HTMLDivElement>(null);
  const { paused, waiting, dropped } = backlog;
  useEffect(() => {
    const request = new AbortController();
    const state = (why: string) => setState((before) => ({ why, broke: before.broke || !before.why }));
    void follow(question, { lines: (lines) => backlog.add(lines), state, fail }, request.signal);
    return () => request.abort();
  }, []);
  // The list grows upwards from its end, where scrollTop is 0.
  useLayoutEffect(() => void (paused || box.current?.scrollTo(0, 0)), [paused]);
  const pause = () => backlog.paused || backlog.show(true);
  const resume = () => {
    if (address.value.line) go({ line: "" });
    backlog.show(false);
  };
  useKeys({ " ": paused ? resume : pause, End: resume });
  return (
    <>
      <div class={paused ? "bar paused" : "bar"}>
        <button onClick={paused ? resume : pause}>
          {paused
            ? `Paused, ${counted(waiting.length + dropped, "new line")}${dropped ? `, ${number(dropped)} dropped` : ""}, resume (End)`
            : "Pause (Space)"}
        </button>
        <span class={why ? "warn" : ""}>{why || (paused ? "" : "Following")}</span>
        {broke && !why && (
          <span class="warn">The connection broke. Lines of that time may be missing here; a search finds them.</span>
        )}
        <Announcer backlog={backlog} />
      </div>
      <div
        class="scroll tail"
        ref={box}
        onScroll={(event) => event.currentTarget.scrollTop < -4 && pause()}
        onPointerDown={pause}
        onFocusIn={pause}
      >
        <Lines blocks={blocks} />
      </div>
    </>
  );
}
