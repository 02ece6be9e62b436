import HyphaClient
import CLISupport
import JSON
import Testing

@testable import Gateway

private func json(_ text: String) -> JSONValue { try! JSONValue(Array(text.utf8)) }
private func text(_ value: JSONValue) -> String { String(decoding: value.encoded(), as: UTF8.self) }

@Suite("The model gateway")
struct ModelTests {
    private func configuration(_ text: String) throws -> GatewayConfiguration {
        try GatewayConfiguration(text) { $0 == "KEY" ? "secret" : nil }
    }

    @Test("resolves a model name to its providers")
    func routes() throws {
        let found = try configuration(
            #"{"providers":{"a":{"url":"https://a.example/v1/","key_env":"KEY"},"b":{"url":"http://127.0.0.1:1/v1"}},"#
                + #""models":{"writer":["a/big","b/small"],"one":"b/x","*":["a/*"]}}"#)
        func names(_ model: String) -> [String] { found.routes(model).map { "\($0.provider)/\($0.model)" } }
        #expect(names("writer") == ["a/big", "b/small"] && names("one") == ["b/x"])
        #expect(names("other") == ["a/other"] && names("b/org/model") == ["b/org/model"])
        #expect(found.providers["a"]?.path == "/v1" && found.providers["a"]?.key == "secret")
        #expect(try configuration(#"{"providers":{"a":{"url":"http://x/v1"}}}"#).routes("m").map(\.model) == ["m"])
    }

    @Test(
        "explains errors in its configuration file",
        arguments: [
            ("{", "at byte"), ("{}", "providers: required"), (#"{"providers":{"a":{}}}"#, "providers.a.url: required"),
            (#"{"providers":{"a":{"url":"x"}}}"#, "expected http:// or https://"),
            (#"{"providers":{"a":{"url":"http://x","key_env":"NO"}}}"#, "the variable NO is not set"),
            (
                #"{"providers":{"a":{"url":"http://x","kind":"b"}}}"#,
                "providers.a.kind: expected one of openai, anthropic"
            ),
            (#"{"providers":{"a":{"url":"http://x"}},"models":{"m":["b/c"]}}"#, "models.m: b/c"),
            (#"{"limits":{}}"#, "limits: unknown field; the known ones are providers, models, retry, timeout_ms"),
            (
                #"{"providers":{"a":{"key":"k"}}}"#,
                "providers.a.key: unknown field; the known ones are url, kind, key_env"
            ),
            (#"{"retry":{"attempt":1}}"#, "retry.attempt: unknown field"),
            (#"{"retry":{"attempts":11}}"#, "retry.attempts: expected a whole number from 1 to 10"),
            (#"{"timeout_ms":"5s"}"#, "timeout_ms: expected a whole number"),
            (#"{"models":["a/b"]}"#, "models: expected an object"),
            (#"{"models":{"m":["a/b",1]}}"#, "models.m[1]: expected a string"),
        ])
    func mistakes(file: String, message: String) {
        #expect { try configuration(file) } throws: { "\($0)".contains(message) }
    }

    @Test("reads its limits from its configuration file")
    func limits() throws {
        let found = try configuration(
            #"{"providers":{"a":{"kind":"anthropic"}},"retry":{"attempts":2,"delays_ms":[50]},"timeout_ms":1500}"#)
        #expect(found.retry.attempts == 2 && found.retry.delaysMs == [50] && found.timeoutMs == 1_500)
        #expect(found.providers["a"]?.node.description == "https://api.anthropic.com:443")
    }

    @Test("tries a provider last for a while after three failures in a row")
    func rest() throws {
        var router = ModelRouter(
            try configuration(
                #"{"providers":{"a":{"url":"http://a"},"b":{"url":"http://b"}},"models":{"m":["a/1","b/2"]}}"#))
        func order(_ ms: UInt64) -> [String] { router.routes("m", nowMs: ms).map(\.provider) }
        for ms in [1, 2] as [UInt64] { router.note("a", succeeded: false, nowMs: ms) }
        #expect(order(3) == ["a", "b"])
        router.note("a", succeeded: false, nowMs: 3)
        #expect(order(4) == ["b", "a"] && order(30_004) == ["a", "b"])
        router.note("a", succeeded: true, nowMs: 5)
        #expect(order(6) == ["a", "b"])
        #expect(router.delayMs(after: 1, asked: nil) == 500 && router.delayMs(after: 9, asked: nil) == 2_000)
        #expect(router.delayMs(after: 1, asked: 90_000) == 60_000)
    }

    @Test("translates for Anthropic")
    func anthropic() {
        let asked = json(
            #"{"messages":[{"role":"system","content":"Be kind."},{"role":"user","content":[{"type":"text","text":"Hi"},"#
                + #"{"type":"image_url","image_url":{"url":"data:image/png;base64,AAAA"}}]},"#
                + #"{"role":"assistant","content":null,"tool_calls":[{"id":"t1","function":{"name":"f","arguments":"{\"a\":1}"}}]},"#
                + #"{"role":"tool","tool_call_id":"t1","content":"7"},{"role":"user","content":"So?"}],"stop":"x","max_tokens":9,"#
                + #""tools":[{"type":"function","function":{"name":"f","parameters":{"type":"object"}}}],"tool_choice":"required"}"#
        )
        let sent = Anthropic.request(asked, model: "sonnet")
        #expect(
            sent["system"] == "Be kind." && sent["max_tokens"] == .number("9") && sent["tool_choice"]?["type"] == "any")
        #expect(text(sent["stop_sequences"] ?? .null) == #"["x"]"#)
        // What the tool said and what the user asks are one message there.
        #expect(sent["messages"]?.elements?.compactMap { $0["role"]?.string } == ["user", "assistant", "user"])
        #expect(sent["messages"]?.elements?[0]["content"]?.elements?[1]["source"]?["media_type"] == "image/png")
        #expect(text(sent["messages"]?.elements?[1]["content"]?.elements?[0]["input"] ?? .null) == #"{"a":1}"#)
        let answer = Anthropic.answer(
            json(
                #"{"id":"m","model":"s","stop_reason":"tool_use","content":[{"type":"text","text":"Wait"},"#
                    + #"{"type":"tool_use","id":"t2","name":"f","input":{"a":2}}],"usage":{"input_tokens":3,"output_tokens":4}}"#
            ),
            createdS: 1)
        let choice = answer["choices"]?.elements?[0]
        #expect(choice?["finish_reason"] == "tool_calls" && choice?["message"]?["content"] == "Wait")
        #expect(choice?["message"]?["tool_calls"]?.elements?[0]["function"]?["arguments"]?.string == #"{"a":2}"#)
        #expect(answer["usage"]?["total_tokens"] == .number("7"))
        var stream = Anthropic.Stream(createdS: 1)
        let chunks = [
            #"{"type":"message_start","message":{"id":"m","model":"s","usage":{"input_tokens":3}}}"#,
            #"{"type":"content_block_start","index":1,"content_block":{"type":"tool_use","id":"t","name":"f"}}"#,
            #"{"type":"content_block_delta","index":1,"delta":{"type":"input_json_delta","partial_json":"{}"}}"#,
            #"{"type":"message_delta","delta":{"stop_reason":"max_tokens"},"usage":{"output_tokens":2}}"#,
        ].flatMap { stream.translate(json($0)) }
        #expect(chunks.count == 5 && chunks[3]["choices"]?.elements?[0]["finish_reason"] == "length")
        #expect(chunks[4]["choices"]?.elements?.isEmpty == true && chunks[4]["usage"]?["total_tokens"] == .number("5"))
    }
}
