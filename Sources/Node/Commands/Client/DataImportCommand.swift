import HyphaClient
import CLISupport
import Glibc
import JSON
import Transport

struct DataImportCommand: AsyncCommand {
    var settings = OperatorOptions()
    var file = ""
    var overwrites = false

    private static let maximumLineBytes = 16 << 20

    static let page = HelpPage(
        name: "data import", summary: "Post the output of hypha data export to a running node.",
        detail: """
            Skips events that are still stored, and keys that exist or have expired, so it is safe to repeat. Events keep
            their ids, get new timestamps, and are delivered as new events. Their blobs are uploaded first. Exits with 1
            if a line was refused.
            """,
        examples: [
            ("data import monday.ndjson", "bring back deleted events and keys"),
            ("data import --overwrite monday.ndjson", "also replace keys that exist"),
        ])
    static var operands: [Operand<Self>] { [Operand("FILE", \.file, "The exported lines; - for standard input")] }
    static var flags: [Flag<Self>] {
        let overwrite = Flag<Self>.toggle("overwrite", \.overwrites, "Replace context keys that exist", variable: false)
        return [overwrite] + OperatorOptions.flags(\.settings)
    }

    func execute() async throws {
        let descriptor = file == "-" ? STDIN_FILENO : open(file, O_RDONLY | O_CLOEXEC)
        guard descriptor >= 0 else { throw Problem("cannot read \(file): \(systemMessage(errno))") }
        defer { close(descriptor) }
        var client = try settings.client()
        // A long import should survive a brief 503. All its requests are safe to repeat.
        client.retryTimeout = .seconds(5)
        var importer = Importer(client: client, file: file, overwrites: overwrites)
        defer { printOutput(settings.options.json ? line(importer.countsJSON) : importer.countsText) }

        var splitter = LineSplitter(maximum: Self.maximumLineBytes)
        var (chunk, number) = ([UInt8](repeating: 0, count: 1 << 16), 0)
        while true {
            let count = chunk.withUnsafeMutableBytes { Glibc.read(descriptor, $0.baseAddress, $0.count) }
            if count < 0, errno == EINTR { continue }
            guard count >= 0 else { throw Problem("cannot read \(file): \(systemMessage(errno))") }
            var lines: [[UInt8]] = []
            splitter.feed(chunk[..<count]) { lines.append(Array($0)) }
            if count == 0 { splitter.finish { lines.append(Array($0)) } }
            for text in lines {
                number += 1
                if !text.isEmpty { try await importer.add(text, line: number) }
            }
            if count == 0 { break }
        }
        importer.refuseIncompleteBlob()
        try await importer.flush()
        guard importer.refused == 0 else { throw ExitCode.failure }
    }
}

/// Sends exported lines to a node, in their order.
///
/// A node deduplicates only against the events in its memory, so each id is looked up first, which also searches the
/// archive. The missing events are then posted in batches. A refused line is reported and skipped. An error that would
/// affect the later lines too, such as a full backlog or a lost connection, ends the import.
private struct Importer {
    struct Pending: Sendable {
        let line: Int
        let id: String
        let event: JSONValue

        var path: Client.Path {
            if let scope = event["scope"]?.string { return "/api/events/\(id)?scope=\(scope)" }
            return "/api/events/\(id)?topic=\(event["topic"]?.string ?? "")"
        }
    }

    /// A blob of which some lines have been read.
    struct PartialBlob {
        let line: Int
        let digest: String
        let file: LocalFile
    }

    private static let batchEvents = 256, batchBytes = 512 << 10, concurrentLookups = 16
    /// The fields that the accepting node sets in all events, and in SEMP events only.
    private static let nodeFields = ["timestamp", "origin", "replica", "seq", "stamp"]
    private static let sempNodeFields = ["signals", "alpha"]

    let client: Client
    let file: String
    let overwrites: Bool
    var batch: [Pending] = []
    var bytesInBatch = 0
    var blob: PartialBlob?
    var events = 0, keys = 0, skipped = 0, refused = 0

    var countsText: String {
        "imported \(events) \(events == 1 ? "event" : "events") and \(keys) \(keys == 1 ? "key" : "keys"); "
            + "\(skipped) skipped, \(refused) refused\n"
    }

    var countsJSON: JSONValue {
        .members([
            "events": JSONValue(events), "keys": JSONValue(keys), "skipped": JSONValue(skipped),
            "refused": JSONValue(refused),
        ])
    }

    mutating func add(_ text: [UInt8], line: Int) async throws {
        guard let item = try? JSONValue(text) else { return refuse(line, "this is not JSON") }
        if item["kind"] == "blob" { return try await add(piece: item, line: line) }
        refuseIncompleteBlob()
        if item["kind"]?.string == "context", let namespace = item["namespace"]?.string, let key = item["key"]?.string {
            try await flush()
            return try await put(item, at: "/api/context/\(namespace)/\(key)", line: line)
        }
        guard item["kind"]?.string == "event", case .object(let fields)? = item["event"],
            let id = item["event"]?["id"]?.string
        else { return refuse(line, "expected an event with an id or a context key, as hypha data export prints them") }
        let kind = item["event_kind"]?.string ?? "bus"
        guard kind == "bus" || kind == "semp" else {
            return refuse(line, "chat messages and direct messages cannot be imported")
        }
        let omitted = kind == "semp" ? Self.nodeFields + Self.sempNodeFields : Self.nodeFields
        if batch.count >= Self.batchEvents || bytesInBatch + text.count > Self.batchBytes { try await flush() }
        batch.append(Pending(line: line, id: id, event: .object(fields.filter { !omitted.contains($0.key) })))
        bytesInBatch += text.count
    }

    /// Collects the consecutive lines of a blob, and uploads it after the last one.
    private mutating func add(piece: JSONValue, line: Int) async throws {
        guard let digest = piece["digest"]?.string, let size = piece["size"]?.wholeNumber,
            let offset = piece["offset"]?.wholeNumber,
            let bytes = piece["data"]?.string.flatMap({ [UInt8](base64: $0) })
        else {
            return refuse(line, "expected a blob with digest, size, offset and data, as hypha data export prints it")
        }
        if offset == 0 {
            refuseIncompleteBlob()
            // Earlier uploads must get their references before their grace period ends.
            try await flush()
            blob = PartialBlob(line: line, digest: digest, file: try .temporary())
        }
        guard let partial = blob, partial.digest == digest, partial.file.size == offset else {
            return refuse(line, "the previous line of the blob \(printable(digest)) is missing")
        }
        try partial.file.append(bytes)
        guard offset + bytes.count >= size else { return }
        blob = nil
        let mediaType = piece["media_type"]?.string ?? BlobReference.defaultMediaType
        do { _ = try await client.upload(partial.file, .init(mediaType: mediaType, digest: digest)) } catch {
            try handle(error, line: partial.line)
        }
    }

    mutating func refuseIncompleteBlob() {
        guard let partial = blob.take() else { return }
        refuse(partial.line, "the blob \(printable(partial.digest)) is incomplete; export it again")
    }

    /// Posts those events of the batch that the node does not have.
    mutating func flush() async throws {
        let all = batch
        (batch, bytesInBatch) = ([], 0)
        guard let first = all.first else { return }
        let stored: Set<Int>
        do { stored = try await Self.storedLines(among: all, client) } catch {
            throw stop(at: first.line, error)
        }
        let missing = all.filter { !stored.contains($0.line) }
        skipped += all.count - missing.count
        if missing.count > 1, (try? await post(missing)) != nil { return }
        // An array is accepted or refused as a whole, so single posts are needed to find the lines at fault.
        for pending in missing {
            do { try await post([pending]) } catch { try handle(error, line: pending.line) }
        }
    }

    private mutating func post(_ list: [Pending]) async throws {
        let body = list.count == 1 ? list[0].event : JSONValue.array(list.map { $0.event })
        let response = try await client.send(Client.Request(.post, "/api/events", body: body, retry: .idempotent))
        var isCreated = [response.status == 201]
        if list.count > 1 { isCreated = (try response.json().elements ?? []).map { $0["status"]?.wholeNumber == 201 } }
        let duplicates = zip(list, isCreated).filter { !$1 }.map { $0.0 }
        let stored = try await Self.storedLines(among: duplicates, client)
        events += list.count - duplicates.count
        for pending in duplicates {
            guard !stored.contains(pending.line) else {
                skipped += 1
                continue
            }
            refuse(
                pending.line,
                "event \(pending.id) was deleted, but still counts as a duplicate; import it again in ten minutes, or erase its id first"
            )
        }
    }

    private static func storedLines(among events: [Pending], _ client: Client) async throws -> Set<Int> {
        try await withThrowingTaskGroup(of: Int?.self, returning: Set<Int>.self) { group in
            var stored: Set<Int> = []
            for (index, pending) in events.enumerated() {
                if index >= concurrentLookups, let done = try await group.next(), let found = done {
                    stored.insert(found)
                }
                group.addTask {
                    do {
                        try await client.request(.get, pending.path)
                        return pending.line
                    } catch let error as APIError where error.status == 404 {
                        return nil
                    }
                }
            }
            for try await result in group { if let result { stored.insert(result) } }
            return stored
        }
    }

    /// Sets a context key. A batch cannot do this, because its writes have no conditions.
    private mutating func put(_ item: JSONValue, at path: Client.Path, line: Int) async throws {
        var ttl: JSONValue?
        if let text = item["expires_at"]?.string, let untilMs = ISOTime.milliseconds(text) {
            let nowMs = WallClock.milliseconds()
            guard untilMs > nowMs else {
                skipped += 1
                return
            }
            ttl = JSONValue(Int(untilMs - nowMs))
        }
        let body = JSONValue.members(["value": item["value"], "agent_id": item["agent_id"], "ttl_ms": ttl])
        var request = Client.Request(.put, path, body: body)
        if !overwrites { request.headers.append((name: "If-None-Match", value: "*")) }
        do {
            _ = try await client.send(request)
            keys += 1
        } catch let error as APIError where error.status == 412 {
            skipped += 1
        } catch {
            try handle(error, line: line)
        }
    }

    /// Reports an error that concerns only one line, and throws any other.
    private mutating func handle(_ error: any Error, line: Int) throws {
        guard let refusal = error as? APIError, refusal.status < 500, refusal.status != 401, refusal.status != 429
        else { throw stop(at: line, error) }
        refuse(line, describe(refusal))
    }

    private mutating func refuse(_ line: Int, _ reason: String) {
        refused += 1
        printError("\(file): line \(line): \(reason)")
    }

    private func stop(at line: Int, _ error: any Error) -> Problem {
        Problem("\(file): line \(line): \(describe(error)); the import stopped here, and is safe to repeat")
    }
}
