from hypha_cluster import AsyncChat
from hypha_cluster.models import Rank

# An approach is worth recommending once its success rate is almost certainly above this.
GOOD_ENOUGH = 0.7


class Reporter:
    """Tells a chat which approach to use for a source, and when that approach starts to fail."""

    def __init__(self, chat: AsyncChat) -> None:
        self.chat = chat
        # For each source: the approach that the chat recommends, and the highest success rate that it has proven.
        self.advice: dict[str, str] = {}
        self.proven: dict[str, float] = {}

    async def review(self, source: str, ranking: list[Rank]) -> None:
        if not self.news(source, ranking):
            return
        async with self.chat.turn():
            # The previous speaker may have had the same news.
            await self.catch_up()
            if news := self.news(source, ranking):
                await self.chat.say(news)
                await self.catch_up()

    def news(self, source: str, ranking: list[Rank]) -> str | None:
        """The message that the chat needs, if any. It compares intervals, so that chance does not make news."""
        to_beat = GOOD_ENOUGH
        if advised := next((rank for rank in ranking if rank.pattern == self.advice.get(source)), None):
            self.proven[source] = max(self.proven[source], advised.success_rate_low)
            if advised.success_rate_high < self.proven[source]:
                return f"{advised.pattern} is failing on {source} ({advised.success_rate:.0%})"
            to_beat = advised.success_rate_high
        if ranking and ranking[0].success_rate_low > to_beat:
            return f"Use {ranking[0].pattern} for {source} ({ranking[0].success_rate:.0%})"
        return None

    async def catch_up(self) -> None:
        for message in await self.chat.read():
            match str(message.content).split():
                case ["Use", approach, "for", source, _] | [approach, "is", "failing", "on", source, _]:
                    self.advice[source], self.proven[source] = approach, 0
