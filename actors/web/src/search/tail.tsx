// The live tail, with the newest line at the bottom. The list does not change while paused.

import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { address, go } from "../address";
import { pluralize, number } from "../format";
import { Store, useStore } from "../store";
import { useKeys } from "../ui/keys";
import { follow } from "./follow";
import { appended, type Block, Lines, newest, WrapSwitch } from "./lines";
import type { Line, ResultProps } from "./records";

/** The maximum number of lines shown, and of lines buffered while paused. */
const KEPT_MAX = 5000;
const RENDER_MS = 60;
/** The interval at which screen readers announce the count of new lines. The lines themselves are not announced. */
const ANNOUNCE_MS = 5000;

/** The displayed lines and the buffered ones. */
class Backlog extends Store<Block[]> {
  paused = false;
  waiting: Line[] = [];
  dropped = 0;
  unannounced = 0;
  private renderTimer = 0;

  add(lines: Line[]): void {
    this.waiting.push(...lines);
    this.dropped += this.waiting.splice(0, Math.max(this.waiting.length - KEPT_MAX, 0)).length;
    this.unannounced += lines.length;
    if (this.renderTimer) return;
    // Render the first lines immediately, and batch those that follow shortly after.
    this.show(this.paused);
    this.renderTimer = window.setTimeout(() => {
      this.renderTimer = 0;
      this.show(this.paused);
    }, RENDER_MS);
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
    <span class="visually-hidden" role="status">
      {count > 0 && pluralize(count, "new line")}
    </span>
  );
}

export function Tail({ search, fail }: ResultProps) {
  const [backlog] = useState(() => new Backlog([]));
  const blocks = useStore(backlog);
  const [why, state] = useState("Connecting…");
  const [highlight, setHighlight] = useState<RegExp>();
  const box = useRef<HTMLDivElement>(null);
  const { paused, waiting, dropped } = backlog;
  useEffect(() => {
    const request = new AbortController();
    void follow(search, { lines: (lines) => backlog.add(lines), highlight: setHighlight, state, fail }, request.signal);
    return () => request.abort();
  }, []);
  // The list is in reverse order, so scrollTop 0 is the bottom.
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
            ? `Paused, ${pluralize(waiting.length + dropped, "new line")}${dropped ? `, ${number(dropped)} dropped` : ""}, resume (End)`
            : "Pause (Space)"}
        </button>
        <span class={why ? "warn grow" : "grow"}>{why || (paused ? "" : "Following")}</span>
        <WrapSwitch />
        <Announcer backlog={backlog} />
      </div>
      <div
        class="scroll tail"
        ref={box}
        onScroll={(event) => event.currentTarget.scrollTop < -4 && pause()}
        onPointerDown={pause}
        onFocusIn={pause}
      >
        <Lines blocks={blocks} highlight={highlight} />
      </div>
    </>
  );
}
