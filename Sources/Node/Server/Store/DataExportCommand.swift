import Access
import CLISupport
import CRDT
import Commands
import Engine
import Glibc
import Gossip
import Imports
import JSON
import NodeCore
import Transport

struct DataExportCommand: Command {
    var directory = ""
    var names: [String] = []
    var topics: [TopicPattern] = []
    var namespaces: [String] = []
    var tenant = ""
    var keyFile = ""

    static let page = HelpPage(
        name: "data export", summary: "Print the state in a data directory, for hypha data import.",
        detail: """
            Prints one JSON object per line. Without --only, --topic and --namespace, it prints all items and events
            with their blobs, also those of tenants. The output is not encrypted. Changes nothing, and needs no running
            node. If the data is damaged, it prints the readable part and exits with 1.
            """,
        examples: [
            ("data export backups/monday > all.ndjson", "everything"),
            ("data export backups/monday --only chat/planning > chat.ndjson", "a chat with its members and messages"),
            ("data export backups/monday --topic 'orders.>' > orders.ndjson", "the events of some topics"),
            ("data export backups/monday --namespace plans > plans.ndjson", "the keys of one namespace"),
        ])
    static var operands: [Operand<Self>] { [Operand("DIR", \.directory, "A node's directory or a backup of one")] }
    static var flags: [Flag<Self>] {
        [
            .list(
                "only", "NAME", \.names, "Export this item or kind, such as chat/ID or agent", variable: false,
                splits: false, Read.text),
            .list(
                "topic", "PATTERN", \.topics, "Export the events of these topics", variable: false, splits: false,
                pattern),
            .list(
                "namespace", "NAME", \.namespaces, "Export this context namespace", variable: false, splits: false,
                Read.text),
            .value("tenant", "NAME", \.tenant, "Export only the data of this tenant", variable: false, Read.text),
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
        let secrets = try KeyStore(directory: directory).secretsForReading(keyFile: keyFile)
        try DirectoryCopy.checkSource(directory)
        let selection = Exporter.Selection(names: names + namespaces.map { "context/\($0)" }, topics: topics)
        let header = JSONValue.members([
            "kind": "header", "format": .number(ExportFormat.version),
            "tenant": tenant.isEmpty ? .none : JSONValue.string(tenant),
        ])
        var (tenants, damage) = try export(tenant.isEmpty ? nil : newestRealm(), secrets, selection, after: header)
        for identity in tenants where selection.isEverything {
            guard try TenantDirectories.realms(in: directory).contains(identity.id) else {
                damage.append("damaged: the files of the tenant \(identity.name) are missing")
                continue
            }
            let heading: JSONValue = ["kind": "tenant", "name": .string(identity.name)]
            damage += try export(identity.id, secrets, selection, after: heading).damage
        }
        try Output.write(Array(line(["kind": "end", "complete": .bool(damage.isEmpty)]).utf8))
        guard damage.isEmpty else {
            for text in damage { printError(text) }
            throw Problem("the export may be incomplete; see \(programName) data check \(shellQuoted(directory))")
        }
    }

    /// Prints the lines of the node's own directory, or of the tenant with the id `realm`.
    private func export(
        _ realm: String?, _ clusterSecrets: Cluster.Secrets?, _ selection: Exporter.Selection, after heading: JSONValue
    ) throws -> (tenants: [TenantIdentity], damage: [String]) {
        let path = realm.map { TenantDirectories.path(of: $0, in: directory) } ?? directory
        let secrets = realm.map { TenantDirectories.secrets(of: $0, from: clusterSecrets) } ?? clusterSecrets
        let descriptor = try DirectoryPath.open(path)
        defer { close(descriptor) }
        var reader = try DirectoryReader(descriptor, path: path)
        guard !(try reader.files()).isEmpty else { throw Problem("\(path) is not a data directory") }
        var archive = ArchiveDirectory(parent: path, isReadOnly: true)
        let data = try DataExport(&reader, Router.standard.declarations, secrets)
        var output = Output(blobs: .inData(path), promised: try BlobManifest(in: path).read(), ring: secrets?.ring)
        do {
            var exporter = try Exporter(data, Router.standard.exports, Router.standard.declarations, selection)
            try output.add(heading.encoded(), blobs: [])
            try exporter.write(&archive, to: &output)
        } catch let error as NodeError {
            throw Problem("\(path): \(error.message)")
        }
        try output.flush()
        return (Access.identities(data.documents), output.damage)
    }

    /// The id of the last tenant with the name `tenant`. Ids have the form `NAME.N`.
    private func newestRealm() throws -> String {
        let realms = try TenantDirectories.realms(in: directory)
        let numbers = realms.compactMap { realm in realm.dropping(prefix: "\(tenant).").flatMap { Int($0) } }
        guard let number = numbers.max() else { throw Problem("\(directory) has no data of the tenant \(tenant)") }
        return "\(tenant).\(number)"
    }

    /// Buffers lines for standard output. Unlike `printOutput`, it throws if a write fails, as on a full disk.
    private struct Output: ExportOutput {
        let blobs: BlobFolder
        let promised: Set<BlobDigest>
        let ring: KeyRing?
        var buffer: [UInt8] = []
        var seen: Set<BlobDigest> = []
        var damage: [String] = []

        mutating func noteDamage(_ text: String) { damage.append("not exported: \(text)") }

        func contents(of blob: BlobDigest) throws -> [UInt8] {
            let reader = try BlobReader(path: blobs.path(of: blob), digest: blob, ring: ring)
            guard !reader.lacksKey else { throw StoreError.missingKey }
            return try (0..<reader.layout.chunkCount).flatMap { Array(try reader.chunk($0)) }
        }

        mutating func add(_ line: [UInt8], blobs digests: [BlobDigest]) throws {
            for digest in digests where seen.insert(digest).inserted {
                do {
                    try add(try BlobReader(path: blobs.path(of: digest), digest: digest, ring: ring))
                } catch BlobError.missing where !promised.contains(digest) {
                    printError(
                        "warning: the export lacks the blob \(digest); its event has expired, or the node had no copy")
                } catch BlobError.keyMissing(let id) {
                    damage.append(
                        "the blob \(digest) needs the cluster key \(id); pass the file `keys` with --key-file")
                } catch let error as BlobError {
                    damage.append("damaged: \(blobs.path(of: digest)): \(error)")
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
            try Self.write(buffer)
            buffer.removeAll(keepingCapacity: true)
        }

        static func write(_ bytes: [UInt8]) throws {
            guard writeFile(bytes, to: STDOUT_FILENO) else {
                throw Problem("cannot write to standard output: \(systemMessage(errno))")
            }
        }
    }
}
