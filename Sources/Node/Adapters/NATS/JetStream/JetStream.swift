import CRDT
import JSON
import Kit

/// The part of the JetStream API that key-value buckets need (NATS ADR-1 and ADR-8), translated to the routes of
/// `Buckets`. The bucket `NAME` is the stream `KV_NAME`, and its keys are the subjects `$KV.NAME.KEY`.
struct JetStream: Sendable {
    let bucket: String
    /// The `type` of the response, such as `stream_info`.
    let type: String

    var stream: String { "KV_" + bucket }
    var subjectPrefix: String { "$KV.\(bucket)." }
    var url: URLText { "/compat/nats/buckets/\(bucket)" }
    var revisionsURL: URLText { "/compat/nats/buckets/\(bucket)/revisions" }

    /// Handles a request on `$JS.API.` followed by `subject`.
    static func handle(_ request: SubjectCall, _ subject: String) -> ExchangeStep {
        let tokens = subject.split(separator: ".").map(String.init)
        let body = request.payload.isEmpty ? .object([]) : request.value
        let verb = tokens.prefix { !$0.hasPrefix("KV_") }
        let rest = Array(tokens.dropFirst(verb.count + 1))
        let bucket = tokens.dropFirst(verb.count).first.map { String($0.dropFirst(3)) } ?? ""
        let type = verb == ["INFO"] ? "account_info" : verb.prefix(3).joined(separator: "_").lowercased()
        let api = JetStream(
            bucket: bucket,
            type: bucket.isEmpty && verb.count > 2 ? verb.prefix(2).joined(separator: "_").lowercased() : type)
        do throws(JetStreamError) {
            switch (verb.joined(separator: "."), bucket.isEmpty) {
            case ("INFO", true): return api.describeAccount()
            case ("STREAM.NAMES", true), ("STREAM.LIST", true):
                return try api.list(body, namesOnly: verb.last == "NAMES")
            case (_, true): throw subject.hasPrefix("STREAM.INFO.") ? .streamNotFound : .noStreams
            case ("STREAM.CREATE", _), ("STREAM.UPDATE", _):
                return try api.configure(body, isUpdate: verb.last == "UPDATE")
            case ("STREAM.INFO", _):
                _ = try body.settings([])
                return api.ask(.get(api.url)) { api.respond(Self.info($0)) }
            case ("STREAM.DELETE", _): return api.purge(api.url)
            case ("STREAM.PURGE", _): return try api.purge(body)
            case ("STREAM.MSG.GET", _): return try api.get(body)
            case ("DIRECT.GET", _):
                return api.getDirectly(
                    rest.isEmpty ? body : ["last_by_subj": .string(rest.joined(separator: "."))], request.reply)
            case ("CONSUMER.CREATE", _): return try api.createConsumer(body, named: rest.first, request.reply)
            case ("CONSUMER.INFO", _): return api.describeConsumer(rest.first ?? "")
            case ("CONSUMER.DELETE", _): return api.deleteConsumer(rest.first ?? "")
            case ("CONSUMER.MSG.NEXT", _): return api.pull(body, from: rest.first ?? "", request.reply)
            case (let verb, _): throw .badRequest("\(verb.shown) is not supported for key-value buckets")
            }
        } catch {
            return api.respond(error.json)
        }
    }

    func typed(_ body: JSONValue) -> JSONValue {
        JSONValue.members(["type": .string("io.nats.jetstream.api.v1.\(type)_response")]).merging(body)
    }

    func respond(_ body: JSONValue) -> ExchangeStep { .end(typed(body)) }

    /// Sends a request to the node, and ends the exchange if it fails.
    func ask(_ request: APIRequest, then: @escaping @Sendable (JSONValue) -> ExchangeStep) -> ExchangeStep {
        .ask(request) { $0.isGood ? then($0.body) : respond(JetStreamError($0).json) }
    }

    /// The keys that a subject filter selects, as a pattern.
    func keys(_ filter: String) throws(JetStreamError) -> String {
        let tokens = filter.split(separator: ".", maxSplits: 2, omittingEmptySubsequences: false).map(String.init)
        for (token, expected) in zip(tokens, ["$KV", bucket]) {
            if token == ">" { return ">" }
            guard token == expected || token == "*" else { break }
            if expected == bucket, tokens.count == 3, !tokens[2].contains(",") { return tokens[2] }
        }
        throw .badRequest("the subject \(filter.shown) is not in the bucket; expected \(subjectPrefix)KEY")
    }

    // MARK: - Buckets

    private static let fixedSettings: [String: JSONValue] = [
        "retention": "limits", "discard": "new", "max_msgs": .number(-1), "max_consumers": .number(-1),
        "compression": "none",
    ]

    private func configure(_ body: JSONValue, isUpdate: Bool) throws(JetStreamError) -> ExchangeStep {
        var fixed = Self.fixedSettings
        (fixed["name"], fixed["subjects"], fixed["persist_mode"]) = (
            .string(stream), [.string(subjectPrefix + ">")], "default"
        )
        // The discard policy matters only for a bucket that can be full.
        if body["max_bytes"]?.wholeNumber ?? 0 <= 0, body["discard"] == "old" { fixed["discard"] = "old" }
        let config = try body.settings(BucketConfig.fields.flatMap(\.names), fixed: fixed, errorNumber: 10_052)
        return .ask(.put(url, ["config": config, "update": .bool(isUpdate)])) { response in
            guard response.status != 400 else { return respond(JetStreamError(400, 10_052, response.message).json) }
            return respond(response.isGood ? Self.info(response.body) : JetStreamError(response).json)
        }
    }

    /// JetStream's description of a stream.
    private static func info(_ bucket: JSONValue) -> JSONValue {
        let (name, never) = (bucket["bucket"]?.plain ?? "", JSONValue.string("0001-01-01T00:00:00Z"))
        func value(_ field: String) -> JSONValue? { bucket[field].flatMap { $0 == .null ? nil : $0 } }
        let identity: JSONValue = [
            "name": .string("KV_" + name), "subjects": [.string("$KV.\(name).>")], "sealed": .bool(false),
            "mirror_direct": .bool(false),
        ]
        let last = bucket["last_sequence"]?.wholeNumber ?? 0
        let state = JSONValue.members([
            "messages": value("revisions"), "bytes": value("bytes"),
            "first_seq": value("first_sequence") ?? .number(last == 0 ? 0 : last + 1),
            "first_ts": value("first_at") ?? never, "last_seq": .number(last), "last_ts": value("last_at") ?? never,
            "num_subjects": value("keys"), "consumer_count": .number(0),
        ])
        let config = identity.merging(.object(fixedSettings.sorted { $0.key < $1.key })).merging(value("config") ?? [:])
        return .members(["config": config, "created": value("created_at"), "state": state])
    }

    private func allBuckets(
        _ found: [JSONValue] = [], cursor: String? = nil, then: @escaping @Sendable ([JSONValue]) -> ExchangeStep
    ) -> ExchangeStep {
        .ask(.get(URLText("/compat/nats/buckets?limit=1000").adding("cursor", cursor))) { response in
            guard response.isGood else { return respond(JetStreamError(response).json) }
            let all = found + (response.body.elements ?? [])
            return response.cursor.map { allBuckets(all, cursor: $0, then: then) } ?? then(all)
        }
    }

    private func list(_ body: JSONValue, namesOnly: Bool) throws(JetStreamError) -> ExchangeStep {
        let options = try body.settings(["subject", "offset"])
        let offset = max(0, options["offset"]?.wholeNumber ?? 0)
        return allBuckets { all in
            let found = all.filter {
                (try? JetStream(bucket: $0["bucket"]?.plain ?? "", type: "").keys(options["subject"]?.plain ?? ">"))
                    != nil
            }
            let page = found.dropFirst(offset).prefix(256).map(Self.info)
            return respond([
                "total": .number(found.count), "offset": .number(offset), "limit": .number(256),
                "streams": .array(namesOnly ? page.compactMap { $0["config"]?["name"] } : page),
            ])
        }
    }

    private func describeAccount() -> ExchangeStep {
        allBuckets { all in
            let unlimited = [
                "max_memory", "max_storage", "max_streams", "max_consumers", "max_ack_pending",
                "memory_max_stream_bytes",
                "storage_max_stream_bytes",
            ]
            return respond([
                "memory": .number(0), "storage": .number(all.reduce(0) { $0 + ($1["bytes"]?.wholeNumber ?? 0) }),
                "streams": .number(all.count), "consumers": .number(0),
                "limits": .object(unlimited.map { ($0, .number(-1)) } + [("max_bytes_required", .bool(false))]),
                // Level 1 announces a time to live for single keys (NATS ADR-44).
                "api": ["level": .number(1), "total": .number(0), "errors": .number(0)],
            ])
        }
    }

    private func purge(_ body: JSONValue) throws(JetStreamError) -> ExchangeStep {
        let options = try body.settings(["filter", "keep", "seq"])
        return purge(
            revisionsURL.adding("keys", try keys(options["filter"]?.plain ?? ">")).adding(
                "keep", options["keep"]?.plain
            )
            .adding("before", options["seq"]?.plain))
    }

    /// Repeats a `DELETE` request until it has removed everything.
    private func purge(_ url: URLText, count: Int = 0) -> ExchangeStep {
        ask(.delete(url)) { progress in
            let count = count + (progress["purged"]?.wholeNumber ?? 0)
            guard progress["more"] != .bool(true) else { return purge(url, count: count) }
            return respond(.members(["success": .bool(true), "purged": type == "stream_purge" ? .number(count) : nil]))
        }
    }

    // MARK: - Keys

    /// Handles a message on `$KV.` followed by `subject`.
    static func put(_ request: SubjectCall, _ subject: String) -> ExchangeStep {
        let parts = subject.split(separator: ".", maxSplits: 1).map(String.init)
        let api = JetStream(bucket: parts.first ?? "", type: "")
        @Sendable func acknowledge(_ sequence: JSONValue?, _ error: JetStreamError?) -> ExchangeStep {
            .end((error?.json ?? [:]).merging(["stream": .string(api.stream), "seq": sequence ?? .number(0)]))
        }
        do throws(JetStreamError) {
            guard parts.count == 2 else { throw .badRequest("expected the subject $KV.BUCKET.KEY") }
            let write = try api.write(request, key: parts[1])
            return .ask(.post(api.revisionsURL, write)) {
                acknowledge($0.body["sequence"], $0.isGood ? nil : JetStreamError($0))
            }
        } catch {
            return acknowledge(nil, error)
        }
    }

    private func write(_ request: SubjectCall, key: String) throws(JetStreamError) -> JSONValue {
        var fields: [(key: String, value: JSONValue)] = [
            ("key", .string(key)), ("headers_base64", .string(Base64URL.padded(request.headerBlock))),
            ("data_base64", .string(Base64URL.padded(request.payload))),
        ]
        for (name, value) in MessageHeaders(block: request.headerBlock).fields {
            switch name.lowercased() {
            case "kv-operation" where name == "KV-Operation": fields.append(("operation", .string(value)))
            case "nats-rollup" where value == "sub": fields.append(("rollup", .bool(true)))
            case "nats-ttl" where value == "never": fields.append(("never_expires", .bool(true)))
            case "nats-ttl":
                guard let ttlMs = Self.milliseconds(duration: value) else {
                    throw JetStreamError(400, 10_165, "invalid per-message TTL")
                }
                if ttlMs > 0 { fields.append(("ttl_ms", .number(ttlMs))) }
            case "nats-expected-last-subject-sequence":
                guard let expected = Int(value), expected >= 0 else {
                    throw .badRequest("\(name): expected a revision")
                }
                fields.append(("expected_sequence", .number(expected)))
            case "nats-expected-stream":
                guard value == stream else { throw JetStreamError(400, 10_060, "expected stream does not match") }
            case let name where name.hasPrefix("nats-"):
                throw .badRequest("the header \(name.shown): \(value.shown) is not supported in buckets; leave it out")
            default: break
            }
        }
        return .object(fields)
    }

    /// Parses a number of seconds, or a duration in Go's format such as `1m30s`.
    static func milliseconds(duration text: String) -> Int? {
        let units: [Substring: Double] = ["ns": 1e-6, "us": 1e-3, "µs": 1e-3, "ms": 1, "s": 1e3, "m": 6e4, "h": 3.6e6]
        var (rest, total) = (Int(text) == nil ? text[...] : text + "s", 0.0)
        repeat {
            let digits = rest.prefix { $0.isNumber || $0 == "." }
            let unit = rest.dropFirst(digits.count).prefix(while: \.isLetter)
            guard let number = Double(digits), let factor = units[unit] else { return nil }
            (rest, total) = (rest.dropFirst(digits.count + unit.count), total + number * factor)
        } while !rest.isEmpty
        return Int(exactly: total.rounded(.up))
    }

    /// Finds the revision that `last_by_subj`, `seq` or `next_by_subj` selects; nil if there is none.
    private func find(
        _ body: JSONValue, then: @escaping @Sendable (Result<RevisionView?, JetStreamError>) -> ExchangeStep
    ) throws(JetStreamError) -> ExchangeStep {
        let options = try body.settings(["seq", "last_by_subj", "next_by_subj"])
        let (sequence, last, next) = (options["seq"]?.wholeNumber, options["last_by_subj"], options["next_by_subj"])
        guard (last == nil) != (sequence == nil && next == nil) else {
            throw .badRequest("expected either last_by_subj or seq")
        }
        let query = revisionsURL.adding("max", "1").adding("keys", try keys((last ?? next)?.plain ?? ">"))
            .adding("last", last == nil ? nil : "true").adding("after", sequence.map { "\(max($0, 1) - 1)" })
        return .ask(.get(query)) { response in
            guard let page = try? RevisionPage(json: response.body) else {
                return then(.failure(JetStreamError(response)))
            }
            return then(.success(page.revisions.first { last != nil || next != nil || $0.sequence == sequence }))
        }
    }

    private func get(_ body: JSONValue) throws(JetStreamError) -> ExchangeStep {
        try find(body) { result in
            switch result {
            case .failure(let error): return respond(error.json)
            case .success(nil): return respond(JetStreamError(404, 10_037, "no message found").json)
            case .success(let revision?):
                let message = JSONValue.members([
                    "subject": .string(subjectPrefix + revision.key.text), "seq": .number(revision.sequence),
                    "hdrs": revision.headers.isEmpty ? nil : .string(Base64URL.padded(revision.headers)),
                    "data": .string(Base64URL.padded(revision.payload)), "time": .time(revision.atMs),
                ])
                return respond(["message": message])
            }
        }
    }

    /// Responds with the stored message itself (NATS ADR-31).
    private func getDirectly(_ body: JSONValue, _ reply: String) -> ExchangeStep {
        do throws(JetStreamError) {
            return try find(body) { result in
                switch result {
                case .failure(let error): return Self.end(status: "\(error.status) \(error.description)", to: reply)
                case .success(nil): return Self.end(status: "404 Message Not Found", to: reply)
                case .success(let revision?):
                    let headers = MessageHeaders([
                        ("Nats-Stream", stream), ("Nats-Subject", subjectPrefix + revision.key.text),
                        ("Nats-Sequence", "\(revision.sequence)"),
                        ("Nats-Time-Stamp", ISOTime.text(milliseconds: revision.atMs)),
                    ])
                    return .publish(
                        .init(
                            subject: reply, headers: headers.encoded(after: revision.headers), payload: revision.payload
                        )
                    ) { .silence }
                }
            }
        } catch {
            return Self.end(status: "408 Bad Request: \(error.description)", to: reply)
        }
    }

    /// Ends an exchange with a message that has only a status and headers.
    static func end(status: String, _ fields: [(name: String, value: String)] = [], to subject: String) -> ExchangeStep
    {
        .publish(.init(subject: subject, headers: MessageHeaders(status: status, fields).encoded(), payload: [])) {
            .silence
        }
    }
}
