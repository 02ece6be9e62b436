import CLISupport
import JSON
import ModelAPI
import Testing

@testable import Gateway

/// `Tests/EndToEnd/models/test_llm*.py` test the calls themselves, with the vendors' SDKs.
@Suite("The model gateway")
struct ModelTests {
    private func configuration(_ text: String) throws -> GatewayConfiguration {
        try GatewayConfiguration(text) { $0 == "KEY" ? "secret" : nil }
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
                "providers.a.key: unknown field; the known ones are kind, url, key_env"
            ),
            (#"{"retry":{"attempt":1}}"#, "retry.attempt: unknown field"),
            (#"{"retry":{"attempts":11}}"#, "retry.attempts: expected a whole number from 1 to 10"),
            (
                #"{"providers":{"a":{"url":"http://x","headers":{"Host":"y"}}}}"#,
                "Host is a header that cannot be configured"
            ),
            (#"{"providers":{"a":{"url":"http://x","key_header":"api-key"}}}"#, "needs key_env"),
            (#"{"timeout_ms":"5s"}"#, "timeout_ms: expected a whole number"),
            (#"{"models":["a/b"]}"#, "models: expected an object"),
            (#"{"models":{"m":["a/b",1]}}"#, "models.m[1]: expected a string"),
        ])
    func mistakes(file: String, message: String) {
        #expect { try configuration(file) } throws: { "\($0)".contains(message) }
    }

    @Test(
        "reads the token, the agent and the task from an API key",
        arguments: [
            ("hyt_a", "hyt_a - -"), ("hypha:ada", "- ada -"),
            ("hyt_a+hypha:a%3Ab:run:1/x@y@7", "hyt_a a:b run:1/x@y#7"),
            ("hypha:ada:t@x", "- ada t@x#0"), ("sk-123", "- - -"),
        ])
    func keys(text: String, parts: String) throws {
        let key = try ModelKey(authorization: nil, apiKey: text)
        let task = key.task.map { "\($0.id)#\($0.token ?? 0)" }
        #expect([key.token, key.agent?.text, task].map { $0 ?? "-" }.joined(separator: " ") == parts)
        #expect(try ModelKey(authorization: "Bearer \(text)", apiKey: text) == key)
    }

    @Test("refuses a malformed API key", arguments: ["hypha:", "hypha::t", "hypha:a:", "hyt_a+ada", "hypha:%zz"])
    func malformedKeys(text: String) {
        #expect(throws: NodeError.self) { try ModelKey(authorization: nil, apiKey: text) }
    }

    @Test("finds the model of a form only where every parser would")
    func forms() {
        func model(_ parts: (disposition: String, value: String)...) -> Name? {
            let text = parts.map { "--b\r\nContent-Disposition: form-data; \($0)\r\n\r\n\($1)\r\n" }.joined()
            let body = Array((text + "--b--\r\n").utf8)
            return try? RequestedModel(
                in: body.span.bytes, .transcriptions, contentType: "multipart/form-data; boundary=b"
            ).name
        }
        let (file, allowed) = ((#"name="file"; filename="a.wav""#, #"name="model""#), (#"name="model""#, "small"))
        #expect(model(file, allowed) == "small" && model(file) == nil)
        for second in [
            #"name="model""#, "name=model", #"name="x"; name="model""#, "name*=utf-8''model", #"name="mo\del""#,
        ] {
            #expect(model(allowed, (second, "large")) == nil, "\(second)")
        }
    }
}
