import CRDT
import JSON
import Kit

/// Key-value buckets of NATS over shared context: a bucket is a namespace, and a revision the time of the write. `create` and `update` are
/// decided by one node for the whole cluster, so locks can be built on them. Other streams of JetStream are not kept here.
enum KeyValue {
    static func answer(_ request: SubjectCall) -> ExchangeStep {
        if request.subject.hasPrefix("$KV.") {
            let parts = request.subject.dropFirst(4).split(separator: ".", maxSplits: 1)
            guard parts.count == 2 else {
                return .end(refusal("", 400, 10_003, "bad request: expected $KV.BUCKET.KEY"))
            }
            return write(request, String(parts[0]), String(parts[1]))
        }
        let words = request.subject.dropFirst("$JS.API.".count).split(separator: ".").map(String.init)
        let verb = words.prefix { !$0.hasPrefix("KV_") }.joined(separator: ".")
        if words == ["INFO"] { return .end(noStreams("io.nats.jetstream.api.v1.account_info_response")) }
        let type = "io.nats.jetstream.api.v1.\(words.prefix(2).joined(separator: "_").lowercased())_response"
        guard let bucket = words.first(where: { $0.hasPrefix("KV_") })?.dropFirst(3), words.count > 2 else {
            return .end(noStreams(type))
        }
        let name = String(bucket)
        let consumer = words.drop { !$0.hasPrefix("KV_") }.dropFirst().first
        switch verb {
        case "STREAM.CREATE", "STREAM.UPDATE", "STREAM.INFO": return info(name, type)
        case "STREAM.DELETE": return delete(name, type)
        case "STREAM.MSG.GET": return read(request, name)
        case "CONSUMER.CREATE", "CONSUMER.DURABLE.CREATE":
            let watch = KeyWatch(name, name: consumer, config: request.value["config"] ?? [:])
            // Consumers that are asked for messages would need a backlog of their own.
            guard watch.config["deliver_subject"] != nil else { return .end(noStreams(type)) }
            return watch.begin(type)
        case "CONSUMER.INFO": return KeyWatch(name, named: consumer ?? "").describe(type) { _ in nil }
        case "CONSUMER.DELETE": return .end(["type": .string(type), "success": .bool(true)])
        default: return .end(noStreams(type))
        }
    }

    private static func refusal(_ type: String, _ code: Int, _ number: Int, _ text: String) -> JSONValue {
        .members([
            "type": type.isEmpty ? nil : .string(type),
            "error": ["code": .number(code), "err_code": .number(number), "description": .string(text)],
        ])
    }

    private static func noStreams(_ type: String) -> JSONValue {
        refusal(
            type, 503, 10_039,
            "JetStream not enabled: key-value buckets can be read and written; events are kept and resumed over HTTP, see /docs"
        )
    }

    private static func refusal(_ type: String, _ answer: APIResponse) -> JSONValue {
        refusal(type, answer.status, 10_003, answer.message)
    }

    // MARK: - Buckets

    private static func info(_ bucket: String, _ type: String) -> ExchangeStep {
        .ask(.get("/api/context/\(bucket)?values=false&limit=10000")) { answer in
            guard answer.isGood else { return .end(refusal(type, answer)) }
            let config: JSONValue = [
                "name": .string("KV_\(bucket)"), "subjects": [.string("$KV.\(bucket).>")], "retention": "limits",
                "max_consumers": .number("-1"), "max_msgs": .number("-1"), "max_bytes": .number("-1"),
                "max_age": .number(0), "max_msgs_per_subject": .number(1), "max_msg_size": .number("-1"),
                "discard": "new", "storage": "memory", "num_replicas": .number(1),
                "duplicate_window": .number(120_000_000_000), "allow_rollup_hdrs": .bool(true),
                "deny_delete": .bool(true), "allow_direct": .bool(false),
            ]
            let state: JSONValue = [
                "messages": .number(answer.body.elements?.count ?? 0), "bytes": .number(0), "first_seq": .number(1),
                "last_seq": .number(answer.body.elements?.count ?? 0), "consumer_count": .number(0),
            ]
            return .end([
                "type": .string(type), "config": config, "state": state, "created": "2026-01-01T00:00:00Z",
                "did_create": .bool(true),
            ])
        }
    }

    private static func delete(_ bucket: String, _ type: String) -> ExchangeStep {
        .ask(.get("/api/context/\(bucket)?values=false&limit=1000")) { answer in
            let keys = (answer.body.elements ?? []).compactMap { $0["key"]?.string }
            guard !keys.isEmpty else { return .end(["type": .string(type), "success": .bool(true)]) }
            return .ask(keys.map { .delete("/api/context/\(bucket)/\($0)") }) { answers in
                answers.first { !$0.isGood && $0.status != 404 }.map { .end(refusal(type, $0)) } ?? delete(bucket, type)
            }
        }
    }

    // MARK: - Keys

    /// The revision of a key: when it was written, in milliseconds, and 12 bits of the counter behind them. Rises with each write, at
    /// whatever node, and is a whole number also for clients that have only floating ones.
    static func revision(_ tag: String?) -> UInt64 {
        let stamp = (tag?.split(separator: "-").first).flatMap { UInt64($0.filter { $0 != "\"" }, radix: 16) } ?? 0
        return (stamp >> 16) << 12 | min(stamp & 0xffff, 0xfff)
    }

    private static func write(_ request: SubjectCall, _ bucket: String, _ key: String) -> ExchangeStep {
        let url: URLText = "/api/context/\(bucket)/\(key)"
        guard let condition = request.header("nats-expected-last-subject-sequence") else {
            return write(request, bucket, url, [])
        }
        guard let expected = UInt64(condition) else {
            return .end(refusal("", 400, 10_003, "Nats-Expected-Last-Subject-Sequence: expected a revision"))
        }
        guard expected > 0 else { return write(request, bucket, url, [("If-None-Match", "*")]) }
        return .ask(.get(url)) { known in
            guard known.isGood, revision(known.tag) == expected else { return .end(wrong(revision(known.tag))) }
            // It may have changed since, which one node finds out.
            return write(request, bucket, url, [("If-Match", known.tag ?? "")])
        }
    }

    private static func wrong(_ last: UInt64) -> JSONValue { refusal("", 400, 10_071, "wrong last sequence: \(last)") }

    private static func write(
        _ request: SubjectCall, _ bucket: String, _ url: URLText, _ conditions: [(name: String, value: String)]
    ) -> ExchangeStep {
        let removes = request.header("kv-operation") != nil
        var asked: APIRequest = removes ? .delete(url) : .put(url, ["value": value(request.payload)])
        asked.headers = conditions
        return .ask(asked) { answer in
            guard answer.isGood || removes && answer.status == 404 else {
                guard answer.status == 412 else { return .end(refusal("", answer)) }
                return .ask(.get(url)) { .end(wrong(revision($0.tag))) }
            }
            let seq = revision(answer.tag ?? answer.stamp)
            return .end(["stream": .string("KV_\(bucket)"), "seq": .number("\(seq)")])
        }
    }

    /// Objects and arrays are kept as JSON, which all other clients can read, and everything else as a text.
    private static func value(_ payload: [UInt8]) -> JSONValue {
        if payload.first == UInt8(ascii: "{") || payload.first == UInt8(ascii: "["), let value = try? JSONValue(payload)
        {
            return value
        }
        if let text = String(validating: payload, as: UTF8.self) { return .string(text) }
        return ["data_base64": .string(Base64URL.encode(payload))]
    }

    static func payload(_ value: JSONValue) -> [UInt8] {
        if case .object(let members) = value, members.count == 1, let text = value["data_base64"]?.string {
            return (try? Base64URL.decode(Array(text.utf8).span.bytes)) ?? []
        }
        return Array(value.plain.utf8)
    }

    private static func read(_ request: SubjectCall, _ bucket: String) -> ExchangeStep {
        let type = "io.nats.jetstream.api.v1.stream_msg_get_response"
        let prefix = "$KV.\(bucket)."
        guard let subject = request.value["last_by_subj"]?.string, subject.hasPrefix(prefix) else {
            return .end(refusal(type, 404, 10_037, "no message found: only the last value of a key is kept"))
        }
        return .ask(.get("/api/context/\(bucket)/\(String(subject.dropFirst(prefix.count)))")) { answer in
            guard answer.isGood else { return .end(refusal(type, 404, 10_037, "no message found")) }
            let data = payload(answer.body["value"] ?? .null)
            let message: JSONValue = [
                "subject": .string(subject), "seq": .number("\(revision(answer.tag))"),
                "data": .string(Base64URL.padded(data)),
                "time": answer.body["updated_at"] ?? .null,
            ]
            return .end(["type": .string(type), "message": message])
        }
    }
}
