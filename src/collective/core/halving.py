"""Finds the bad change of a batch that is refused as a whole."""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

from collective.core.errors import CollectiveError


async def in_halves[Item, Answer](
    batch: Sequence[Item], send: Callable[[Sequence[Item]], Awaitable[Answer | CollectiveError]]
) -> AsyncIterator[tuple[Sequence[Item], Answer | CollectiveError]]:
    """Send a batch in as few parts as are taken; each part and its answer, in order.

    `send` returns the error that is about what it was given, and raises all others. A part that gets such an error is
    halved, until the bad item stands alone: only then the error is its answer.
    """
    waiting = [batch] if batch else []
    while waiting:
        part = waiting.pop()
        answer = await send(part)
        if isinstance(answer, CollectiveError) and len(part) > 1:
            middle = len(part) // 2
            waiting += [part[middle:], part[:middle]]
        else:
            yield part, answer
