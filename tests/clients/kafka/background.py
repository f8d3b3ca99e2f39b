"""Runs functions in threads that do not keep the process alive, because a client may retry forever."""

from collections.abc import Callable
from concurrent.futures import Future
from threading import Thread


def in_background(function: Callable, *arguments: object) -> Future:
    future = Future()

    def run() -> None:
        try:
            future.set_result(function(*arguments))
        except BaseException as error:
            future.set_exception(error)

    Thread(target=run, daemon=True).start()
    return future
