import HyphaClient
import CLISupport
import JSON
import Transport

/// Sends the lines of an export file to a node, in their order, and reports those that were not imported.
///
/// A refused line is skipped. An error that would affect the later lines too, such as a full disk or a lost
/// connection, ends the import.
struct Importer {
    private struct Line {
        let number: Int, kind: String, name: String
        /// The fields that the node gets.
        let fields: JSONValue
    }

    /// A blob of which some lines have been read.
    private struct PartialBlob {
        let line: Int, digest: String, file: LocalFile
    }

    private enum Stage {
        case beforeHeader
        case importing(Client)
        case skippingTenant
        case ended
    }

    private enum Outcome: String, CaseIterable { case imported, present, omitted, refused }

    private static let batchBytes = 512 << 10
    /// The most topics for which omitted events are counted before they are reported.
    private static let maximumTopics = 1_000

    private let command: DataImportCommand
    /// The key may come from a pipe, so it is read only once.
    private let token: String?
    private var stage = Stage.beforeHeader
    private var format = 0
    private var tenant: String?
    /// The tenants whose own items were imported or present.
    private var knownTenants: Set<String> = []
    private var batch: [Line] = [], bytesInBatch = 0
    private var blob: PartialBlob?
    private var counts: [Outcome: Int] = [:]
    private var omittedEvents: [String: Int] = [:]

    init(_ command: DataImportCommand) throws { (self.command, token) = (command, try command.settings.source.token()) }

    var hasRefusals: Bool { counts[.refused] != nil }

    var summary: String {
        let all = Outcome.allCases.map { ($0.rawValue, counts[$0] ?? 0) }
        guard command.settings.options.json else { return all.map { "\($1) \($0)" }.joined(separator: ", ") + "\n" }
        return line(.object(all.map { ($0, JSONValue($1)) }))
    }

    // MARK: - Lines

    mutating func add(_ text: [UInt8], line number: Int) async throws {
        let json = (try? JSONValue(text)) ?? .null
        let (kind, name) = (json["kind"]?.string ?? "", json["name"]?.string ?? "")
        if kind != "blob" { refuseIncompleteBlob() }
        if kind != batch.first?.kind { try await flush() }
        switch (stage, kind) {
        case (.beforeHeader, _), (.ended, _): try await begin(json, line: number)
        case (_, "header"): throw truncation
        case (_, "end"):
            if json["complete"] != .bool(true) {
                report(.refused, "line \(number)", "the export has skipped damaged data")
            }
            stage = .ended
        case (_, "tenant"): enter(tenant: name)
        case (.skippingTenant, _): break
        case (.importing(let client), "blob"): try await add(piece: json, line: number, client)
        case (.importing, "omitted"):
            report(.omitted, name, json["reason"]?.string ?? "", json["count"]?.wholeNumber ?? 1)
        case (.importing(let client), "item"), (.importing(let client), "event"), (.importing(let client), "signal"):
            guard case .object(let all) = json else { return }
            if batch.count == ExportFormat.maximumLines || bytesInBatch + text.count > Self.batchBytes {
                try await flush()
            }
            // As a string, an event cannot exceed the nesting limit, and a missing blob refuses only its own line.
            let fields = all.filter { $0.key != "kind" && $0.key != "name" }.map {
                (key: $0.key, value: $0.key == "event" ? JSONValue.string($0.value.plain) : $0.value)
            }
            let line = Line(number: number, kind: kind, name: name, fields: .object(fields))
            guard text.count <= ExportFormat.pieceBytes else {
                return note(try await send(long: line, client), of: line)
            }
            batch.append(line)
            bytesInBatch += text.count
        case (.importing, _):
            let start = String(decoding: text.prefix(80), as: UTF8.self)
            report(.refused, "line \(number), \(start)", "this is no line of an export")
        }
    }

    mutating func finish() async throws {
        refuseIncompleteBlob()
        try await flush()
        guard case .ended = stage else { throw truncation }
    }

    private var truncation: Problem {
        Problem(
            "\(command.file) is incomplete, because it lacks the `end` line of an export; export and import it again")
    }

    private mutating func begin(_ header: JSONValue, line: Int) async throws {
        guard header["kind"] == "header", let version = header["format"]?.wholeNumber else {
            throw Problem(
                "\(command.file): line \(line) is not the header of an export; create one with hypha data export")
        }
        guard (1...ExportFormat.version).contains(version) else {
            throw Problem(
                "\(command.file) has the format \(version), and this release reads up to \(ExportFormat.version); "
                    + "import it with the release that has written it")
        }
        (format, tenant) = (
            version, command.settings.tenant.isEmpty ? header["tenant"]?.string : command.settings.tenant
        )
        stage = .importing(client(for: tenant))
    }

    /// A long import should survive a brief 503. All its requests are safe to repeat.
    private func client(for tenant: String?) -> Client {
        .forUser(command.settings.options.nodes, token: token, tenant: tenant, retryTimeout: .seconds(15))
    }

    private mutating func enter(tenant name: String) {
        reportOmittedEvents()
        (tenant, stage) = (name, .skippingTenant)
        guard command.settings.tenant.isEmpty else {
            return report(.refused, "all data", "--tenant names one tenant; export that one with --tenant")
        }
        guard knownTenants.contains(name) else {
            return report(
                .omitted, "all data", "the tenant was not imported; create one, and export this one with --tenant")
        }
        stage = .importing(client(for: name))
    }

    private mutating func flush() async throws {
        guard case .importing(let client) = stage else { return }
        var most = batch.count
        while let first = batch.first {
            var results: [JSONValue]
            do {
                results = try await send(first.kind, lines: batch.prefix(most).map(\.fields), client)
            } catch let error as APIError where [413, 422].contains(error.status) {
                guard min(most, batch.count) == 1 else {
                    most = min(most, batch.count) / 2
                    continue
                }
                results = [["reason": .string(describe(error))]]
            } catch {
                throw stop(at: first.number, error)
            }
            guard !results.isEmpty else { throw stop(at: first.number, Problem("the node has returned no result")) }
            for (line, result) in zip(batch, results) { note(result, of: line) }
            batch = Array(batch.dropFirst(results.count))
        }
        bytesInBatch = 0
    }

    private func send(_ kind: String, lines: [JSONValue] = [], piece: JSONValue? = .none, _ client: Client) async throws
        -> [JSONValue]
    {
        let body = JSONValue.members([
            "format": JSONValue(format), "kind": .string(kind), "lines": .array(lines), "piece": piece,
            "overwrite": .bool(command.overwrites),
        ])
        let request = Client.Request(.post, "/api/imports", body: body, retry: .idempotent)
        return try await client.send(request).json()["results"]?.elements ?? []
    }

    /// Sends a line in pieces, and returns its result. It starts over if a restart or a failover has lost the earlier ones.
    private func send(long line: Line, _ client: Client) async throws -> JSONValue {
        var text: [UInt8] = []
        for part in line.fields["documents"]?.elements ?? [line.fields] {
            text += part.encoded() + [UInt8(ascii: "\n")]
        }
        let id = "\(Entropy.next())"
        var (offset, restarts) = (0, 0)
        while offset < text.count {
            let end = min(offset + ExportFormat.pieceBytes, text.count)
            let piece: JSONValue = [
                "id": .string(id), "offset": JSONValue(offset), "last": .bool(end == text.count),
                "data": .string(Array(text[offset..<end]).base64),
            ]
            do {
                if let result = try await send(line.kind, piece: piece, client).first { return result }
                offset = end
            } catch let error as APIError where error.status == 409 && restarts < 3 {
                (offset, restarts) = (0, restarts + 1)
            } catch {
                throw stop(at: line.number, error)
            }
        }
        return ["reason": "it has no documents; export it again"]
    }

    // MARK: - Blobs

    /// Collects the consecutive lines of a blob, and uploads it after the last one.
    private mutating func add(piece: JSONValue, line: Int, _ client: Client) async throws {
        guard let digest = piece["digest"]?.string, let size = piece["size"]?.wholeNumber,
            let offset = piece["offset"]?.wholeNumber,
            let bytes = piece["data"]?.string.flatMap({ [UInt8](base64: $0) })
        else { return report(.refused, "line \(line)", "expected a blob with digest, size, offset and data") }
        if offset == 0 {
            refuseIncompleteBlob()
            blob = PartialBlob(line: line, digest: digest, file: try .temporary())
        }
        guard let partial = blob, partial.digest == digest, partial.file.size == offset else {
            return report(.refused, "blob \(digest)", "the line before line \(line) is missing")
        }
        try partial.file.append(bytes)
        guard offset + bytes.count >= size else { return }
        blob = nil
        let mediaType = piece["media_type"]?.string ?? BlobReference.defaultMediaType
        do {
            _ = try await client.upload(partial.file, .init(mediaType: mediaType, digest: digest))
        } catch let error as APIError where [400, 413, 422].contains(error.status) {
            report(.refused, "blob \(digest)", describe(error))
        } catch {
            throw stop(at: partial.line, error)
        }
    }

    private mutating func refuseIncompleteBlob() {
        if let partial = blob.take() { report(.refused, "blob \(partial.digest)", "it is incomplete; export it again") }
    }

    // MARK: - Reports

    private mutating func note(_ result: JSONValue, of line: Line) {
        let outcome = result["status"]?.string.flatMap { Outcome(rawValue: $0) } ?? .refused
        let reason = result["reason"]?.string ?? ""
        if outcome == .refused { return report(outcome, "line \(line.number), \(line.name)", reason) }
        if outcome == .omitted, line.kind != "event" { return report(outcome, line.name, reason) }
        counts[outcome, default: 0] += 1
        if line.kind == "item", let name = line.name.dropping(prefix: "access/tenant/") { knownTenants.insert(name) }
        if outcome == .omitted { omittedEvents["\(line.name)\(scope): \(reason)", default: 0] += 1 }
        if omittedEvents.count == Self.maximumTopics { reportOmittedEvents() }
        if outcome != .omitted, !reason.isEmpty { printError(printable("\(line.name)\(scope): \(reason)")) }
    }

    mutating func reportOmittedEvents() {
        for (text, count) in exchange(&omittedEvents, with: [:]).sorted(by: <) {
            printError(printable("omitted \(count) \(count == 1 ? "event" : "events") of \(text)"))
        }
    }

    private var scope: String { tenant.map { " in the tenant \($0)" } ?? "" }

    private mutating func report(_ outcome: Outcome, _ subject: String, _ reason: String, _ count: Int = 1) {
        counts[outcome, default: 0] &+= count
        printError(printable("\(outcome.rawValue) \(subject)\(count == 1 ? "" : " (\(count))")\(scope): \(reason)"))
    }

    private func stop(at line: Int, _ error: any Error) -> Problem {
        let mayLackTenant = (error as? APIError)?.status == 401
        let hint =
            tenant.flatMap { mayLackTenant ? "; if the tenant \($0) does not exist, create it first" : nil } ?? ""
        return Problem(
            "\(command.file): line \(line): \(describe(error))\(hint); the import stopped here, and is safe to repeat")
    }
}
