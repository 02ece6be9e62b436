import JSON
import ModelAPI
import Testing

@testable import Gateway

@Suite("Learning from a provider's refusals")
struct AdaptationTests {
    private func error(_ text: String, _ status: Int = 400) -> ProviderError {
        ProviderError(status: status, body: Array(text.utf8))
    }

    @Test("A quirk applies to one route, and expires")
    func expiry() {
        let (route, start) = (ModelRoute(provider: "p", model: "a"), ContinuousClock.now)
        var known = RouteQuirks()
        known.confirm([.lacks(.responses)], of: route, now: start)
        #expect(known.quirks(of: route, now: start + .seconds(9)) == [.lacks(.responses)])
        #expect(known.quirks(of: route, now: start + RouteQuirks.lifetime).isEmpty)
        #expect(known.quirks(of: ModelRoute(provider: "p", model: "b"), now: start).isEmpty)

        for number in 0..<RouteQuirks.maximumRoutes {
            known.confirm([.refusesStreamOptions], of: ModelRoute(provider: "p", model: Name("\(number)")), now: start)
        }
        #expect(known.quirks(of: route, now: start).isEmpty)
    }

    @Test("A client's text in an error cannot select a length field that the provider might ignore")
    func echo() {
        let choices = Adaptation.Choices(length: 100, lengthField: .maxTokens, hints: ["reasoning_effort"])
        let echoed = error("invalid reasoning value: unknown max_tokens max_completion_tokens")
        var adaptation = Adaptation(quirks: [])
        for _ in 0..<2 { _ = adaptation.revise(choices, after: echoed) }
        #expect(adaptation.omittedHints == ["reasoning_effort"])
        #expect(adaptation.lengthField == nil && adaptation.findings.isEmpty)
    }

    @Test(
        "A length is lowered only if that can help",
        arguments: [
            ("max_tokens: 32000 > 8192, which is the maximum allowed for claude-3-5-haiku-20241022", 8_192),
            ("maximum context length is 4096 tokens (96 in the messages, 32000 in the completion)", 4_000),
            ("maximum context length is 4096 tokens (5000 in the messages, 32000 in the completion)", 0),
            ("max_tokens=32000 cannot be greater than max_model_len=8192", 4_096),
            ("max_tokens must be greater than thinking.budget_tokens", 0),
        ])
    func lengths(text: String, expected: Int) {
        let found = error(text).length(below: 32_000)?.tokens ?? 0
        #expect(found == expected)
    }
}
