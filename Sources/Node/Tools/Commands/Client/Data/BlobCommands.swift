import CLISupport
import Glibc
import HyphaClient
import JSON

struct BlobPutCommand: AsyncCommand {
    var settings = OperatorOptions()
    var file = ""
    var mediaType: String?
    var ack = Client.UploadOptions().ack

    static let page = HelpPage(
        name: "blob put", summary: "Upload a file and print its reference.",
        detail: """
            The reference is JSON. Put it into an input, a result, an event or the shared context within the node's
            --blob-grace. The cluster then keeps the file for as long as a stored value refers to it.
            """,
        examples: [
            ("blob put scan.pdf", "upload a file"), ("blob put - --type text/csv", "upload standard input"),
            ("blob put scan.pdf --ack 2", "wait until it is on two disks"),
        ])
    static var operands: [Operand<Self>] { [Operand("FILE", \.file, "The file; - for standard input")] }
    static var flags: [Flag<Self>] {
        [
            .value("type", "TYPE", \.mediaType, "The media type", default: "guessed from the file", variable: false) {
                (text) throws(BadValue) in
                guard BlobReference.contentType(for: text) == text else {
                    throw BadValue(expected: "a media type such as image/png")
                }
                return text
            },
            .value("ack", "LEVEL", \.ack, "The acknowledgement level", default: Self().ack, variable: false, Read.text),
        ] + OperatorOptions.flags(\.settings)
    }

    func execute() async throws {
        let source = try (file == "-" ? LocalFile.standardInput() : .reading(file)).seekable()
        let name = file == "-" ? nil : file.split(separator: "/").last.map { String($0) }
        let type = try mediaType ?? MediaType.of(content: source.read(at: 0)) ?? MediaType.of(fileName: name ?? "")
        let options = Client.UploadOptions(mediaType: type ?? BlobReference.defaultMediaType, name: name, ack: ack)
        let progress = ProgressLine()
        defer { progress.finish() }
        let blob = try await settings.client().upload(source, options, onProgress: progress.update)
        progress.finish()
        printOutput(line(blob.json))
    }
}

struct BlobGetCommand: Command {
    var settings = OperatorOptions()
    var blob = ""
    var file = "-"

    static let page = HelpPage(
        name: "blob get", summary: "Download a blob and verify its digest.",
        detail: "If a node fails, the download resumes at the next one. FILE appears only once it is complete.",
        examples: [("blob get sha256:9f86… scan.pdf", "save a blob"), ("blob get sha256:9f86…", "print a blob")])
    static var operands: [Operand<Self>] {
        [
            blobOperand(\.blob),
            Operand("FILE", \.file, "The file to write; by default standard output", isOptional: true),
        ]
    }
    static var flags: [Flag<Self>] { OperatorOptions.flags(\.settings).filter { $0.row.name != "json" } }

    func run() throws {
        let (blob, client, progress) = (try Self.reference(blob), try settings.client(), ProgressLine())
        defer { progress.finish() }
        guard file != "-" else {
            let output = try LocalFile.standardOutput()
            // On one terminal, the progress would overwrite the bytes.
            let isQuiet = isatty(STDOUT_FILENO) == 1
            try blockingWait {
                try await client.stream(
                    blob, onProgress: { if !isQuiet { progress.update($0, of: $1) } },
                    receive: { try output.append($0) })
            }
            return
        }
        // A signal cancels the download, which removes its partial file.
        let stop = StopSignals()
        do {
            try blockingWait(unless: { stop.wait(milliseconds: 0) }) { [file] in
                try await client.download(blob, toFile: file, onProgress: progress.update)
            }
        } catch is CancellationError {
            throw Problem("interrupted; \(file) was not written")
        }
    }
}

struct BlobListCommand: AsyncCommand {
    var settings = OperatorOptions()

    static let page = HelpPage(
        name: "blob list", summary: "List the blobs at a node.",
        examples: [("blob list --json", "as JSON, for scripts")])
    static var flags: [Flag<Self>] { OperatorOptions.flags(\.settings) }

    func execute() async throws {
        let blobs = try await settings.client().items("/api/blobs").items
        guard !settings.options.json else { return printOutput(blobs.map(line).joined()) }
        var table = Table(["BLOB", "BYTES", "REFERENCES", "UPLOADER", "CHARGED TO"], rightAligned: [1, 2])
        // `cell` would shorten the digest.
        for blob in blobs {
            table.add([
                blob["digest"]?.plain ?? "", cell(blob["size"]), cell(blob["reference_count"]), cell(blob["owner"]),
                cell(blob["charged_to"]),
            ])
        }
        printOutput(blobs.isEmpty ? "no blobs\n" : table.text)
    }
}

struct BlobShowCommand: AsyncCommand {
    var settings = OperatorOptions()
    var blob = ""

    static let page = HelpPage(
        name: "blob show", summary: "Show the values, work and events that refer to a blob, and their owners.",
        detail: """
            Each owner is charged for the blob until its referrers are deleted. PLACE is the field of a document, such as
            key/KEY in a context, or the topic, scope, receiver or chat of an event.
            """,
        examples: [("blob show sha256:9f86…", "why is this blob still stored?")])
    static var operands: [Operand<Self>] { [blobOperand(\.blob)] }
    static var flags: [Flag<Self>] { OperatorOptions.flags(\.settings) }

    func execute() async throws {
        let blob = try Self.reference(blob)
        let referrers = try await settings.client().items(Client.Path(encoded: blob.path + "/referrers")).items
        guard !settings.options.json else { return printOutput(referrers.map(line).joined()) }
        var table = Table(["KIND", "NAME", "PLACE", "OWNER"])
        // `cell` would shorten the names that a deletion needs.
        for referrer in referrers {
            table.add(["kind", "name", "place", "owner"].map { printable(referrer[$0]?.plain ?? "") })
        }
        printOutput(referrers.isEmpty ? "nothing refers to this blob; it awaits deletion\n" : table.text)
    }
}

struct BlobDeleteCommand: AsyncCommand {
    var settings = OperatorOptions()
    var blob = ""

    static let page = HelpPage(
        name: "blob delete", summary: "Delete an upload before its grace period ends.",
        detail: "A blob that a stored value refers to cannot be deleted. It is deleted after the last such value.",
        examples: [("blob delete sha256:9f86…", "free its space now")])
    static var operands: [Operand<Self>] { [blobOperand(\.blob)] }
    static var flags: [Flag<Self>] { OperatorOptions.flags(\.settings) }

    func execute() async throws {
        let blob = try Self.reference(blob)
        try await settings.client().request(.delete, Client.Path(encoded: blob.path))
        settings.options.confirm("deleted \(blob.digest)")
    }
}

extension Command {
    fileprivate static func blobOperand(_ path: WritableKeyPath<Self, String>) -> Operand<Self> {
        Operand("BLOB", path, "Its digest, or its reference as JSON")
    }

    fileprivate static func reference(_ text: String) throws(UsageError) -> BlobReference {
        if let blob = BlobReference(digest: text) ?? BlobReference(JSONValue(jsonOrText: text)) { return blob }
        throw usageError("BLOB: expected sha256: and 64 hexadecimal digits, or the JSON that hypha blob put prints")
    }
}
