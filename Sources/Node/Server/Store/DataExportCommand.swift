import CLISupport
import CRDT
import Commands
import Engine
import Glibc
import Gossip
import JSON
import NodeCore
import Transport

struct DataExportCommand: Command {
    var directory = ""
    var topics: [TopicPattern] = []
    var namespaces: [String] = []
    var tenant = ""
    var keyFile = ""

    static let page = HelpPage(
        name: "data export", summary: "Print the events and context of a data directory, for hypha data import.",
        detail: """
            Prints one JSON object per line: events from the oldest to the newest, and then context keys. Without --topic
            and --namespace, it prints all bus events outside `hypha.`, and all context. Changes nothing, and needs no
            running node. If the data is damaged, it prints the readable part and exits with 1. The blobs that a line
            refers to are printed before it.
            """,
        examples: [
            ("data export backups/monday --topic 'orders.>' > orders.ndjson", "the events of some topics"),
            ("data export backups/monday --namespace plans > plans.ndjson", "the keys of one namespace"),
        ])
    static var operands: [Operand<Self>] { [Operand("DIR", \.directory, "A node's directory or a backup of one")] }
    static var flags: [Flag<Self>] {
        [
            .list(
                "topic", "PATTERN", \.topics, "Export the events of these topics", variable: false, splits: false,
                pattern),
            .list(
                "namespace", "NAME", \.namespaces, "Export this context namespace", variable: false, splits: false,
                Read.text),
            .value("tenant", "NAME", \.tenant, "Export the data of this tenant", variable: false, Read.text),
            .value("key-file", "FILE", \.keyFile, "File with the cluster's keys; or use HYPHA_KEY", Read.text),
        ]
    }

    private static func pattern(_ text: String) throws(BadValue) -> TopicPattern {
        guard let pattern = TopicPattern(Name(text)) else {
            throw BadValue(expected: "a topic or a pattern, such as orders.new or 'orders.>'")
        }
        return pattern
    }

    func run() throws {
        var (path, secrets) = (directory, try KeyStore(directory: directory).secretsForReading(keyFile: keyFile))
        if !tenant.isEmpty {
            let realm = try newestRealm()
            path = TenantDirectories.path(of: realm, in: directory)
            secrets = TenantDirectories.secrets(of: realm, from: secrets)
        }
        let descriptor = try DirectoryPath.open(path)
        defer { close(descriptor) }
        var reader = try DirectoryReader(descriptor, path: path)
        guard !(try reader.files()).isEmpty else { throw Problem("\(path) is not a data directory") }
        var archive = ArchiveDirectory(parent: path, isReadOnly: true)

        let exportsAll = topics.isEmpty && namespaces.isEmpty
        var patterns = topics
        if exportsAll, let all = TopicPattern(Name(">")) { patterns = [all] }
        var output = Output(blobs: .inData(path), promised: try BlobManifest(in: path).read(), ring: secrets?.ring)
        let (documents, damage) = try DataExport.read(&reader, &archive, secrets, topics: patterns) { kind, json in
            // The event is nested, because a client may have given it a field `kind` of its own.
            var line = Array("{\"kind\":\"event\",\"event_kind\":\"\(kind)\",\"event\":".utf8)
            line += json
            line.append(UInt8(ascii: "}"))
            try output.add(line)
        }
        let wanted: [Name]? = exportsAll ? nil : namespaces.map { Name($0) }
        try DataExport.context(of: wanted, from: documents) { try output.add($0.encoded()) }
        try output.flush()
        guard damage.isEmpty, output.damage.isEmpty else {
            for text in damage + output.damage { printError("damaged: \(text)") }
            throw Problem("the export may be incomplete; see \(programName) data check \(shellQuoted(directory))")
        }
    }

    /// The id of the last tenant with the name `tenant`. Ids have the form `NAME.N`.
    private func newestRealm() throws -> String {
        let realms = try TenantDirectories.realms(in: directory)
        let numbers = realms.compactMap { realm in realm.dropping(prefix: "\(tenant).").flatMap { Int($0) } }
        guard let number = numbers.max() else { throw Problem("\(directory) has no data of the tenant \(tenant)") }
        return "\(tenant).\(number)"
    }

    /// Buffers lines for standard output. Unlike `printOutput`, it throws if a write fails, as on a full disk.
    private struct Output {
        let blobs: BlobFolder
        let promised: Set<BlobDigest>
        let ring: KeyRing?
        var buffer: [UInt8] = []
        var seen: Set<BlobDigest> = []
        var damage: [String] = []

        /// Adds a line, after the blobs that it is the first to refer to.
        mutating func add(_ line: [UInt8]) throws {
            for digest in BlobDigest.references(in: line.span.bytes) where seen.insert(digest).inserted {
                do {
                    try add(try BlobReader(path: blobs.path(of: digest), digest: digest, ring: ring))
                } catch BlobError.missing where !promised.contains(digest) {
                    printError(
                        "warning: the export lacks the blob \(digest); its event has expired, or the node had no copy")
                } catch let error as BlobError {
                    damage.append("\(blobs.path(of: digest)): \(error)")
                }
            }
            try append(line)
        }

        /// Adds one line for each chunk, and one for an empty blob.
        private mutating func add(_ reader: BlobReader) throws {
            let info = reader.header.info
            for index in 0..<max(1, reader.layout.chunkCount) {
                let data = Base64URL.padded(Array(try reader.chunk(index)))
                let line: JSONValue = [
                    "kind": "blob", "digest": .string("\(info.digest)"), "size": .number("\(info.size)"),
                    "media_type": .string(reader.header.mediaType),
                    "offset": .number("\(index * BlobLayout.chunkBytes)"), "data": .string(data),
                ]
                try append(line.encoded())
            }
        }

        private mutating func append(_ line: [UInt8]) throws {
            buffer += line
            buffer.append(UInt8(ascii: "\n"))
            if buffer.count >= 1 << 16 { try flush() }
        }

        mutating func flush() throws {
            guard writeFile(buffer, to: STDOUT_FILENO) else {
                throw Problem("cannot write to standard output: \(systemMessage(errno))")
            }
            buffer.removeAll(keepingCapacity: true)
        }
    }
}
