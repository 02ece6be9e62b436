import HyphaClient
import CLISupport
import Glibc
import JSON
import Transport

struct DataImportCommand: AsyncCommand {
    var settings = OperatorOptions()
    var file = ""
    var overwrites = false

    static let page = HelpPage(
        name: "data import", summary: "Write the output of hypha data export into a running cluster.",
        detail: """
            Adds the items and events that the cluster lacks, and names those that it omits. It never starts work, creates
            credits or grants a login: events return as history, and schedules are paused. It is safe to repeat, also after
            an interruption. Exits with 1 if a line was refused, or if the file is incomplete.
            """,
        examples: [
            ("data import monday.ndjson", "bring back deleted items and events"),
            ("data import --overwrite monday.ndjson", "also undo changes of items"),
        ])
    static var operands: [Operand<Self>] { [Operand("FILE", \.file, "The exported lines; - for standard input")] }
    static var flags: [Flag<Self>] {
        let own: [Flag<Self>] = [
            .toggle("overwrite", \.overwrites, "Replace items that exist with other contents", variable: false)
        ]
        return own + OperatorOptions.flags(\.settings)
    }

    func execute() async throws {
        let descriptor = file == "-" ? STDIN_FILENO : open(file, O_RDONLY | O_CLOEXEC)
        guard descriptor >= 0 else { throw Problem("cannot read \(file): \(systemMessage(errno))") }
        defer { close(descriptor) }
        var importer = try Importer(self)
        defer {
            importer.reportOmittedEvents()
            printOutput(importer.summary)
        }

        var splitter = LineSplitter(maximum: .max)
        var (chunk, number, bytesRead) = ([UInt8](repeating: 0, count: 1 << 16), 0, 0)
        while true {
            let count = chunk.withUnsafeMutableBytes { Glibc.read(descriptor, $0.baseAddress, $0.count) }
            if count < 0, errno == EINTR { continue }
            guard count >= 0 else { throw Problem("cannot read \(file): \(systemMessage(errno))") }
            var lines: [[UInt8]] = []
            splitter.feed(chunk[..<count]) { lines.append(Array($0)) }
            bytesRead += count
            // An item may have any size, but a header is short. Another kind of file must not fill the memory.
            if count == 0 || number + lines.count == 0 && bytesRead > chunk.count {
                splitter.finish { lines.append(Array($0)) }
            }
            for text in lines {
                number += 1
                if !text.isEmpty { try await importer.add(text, line: number) }
            }
            if count == 0 { break }
        }
        try await importer.finish()
        guard !importer.hasRefusals else { throw ExitCode.failure }
    }
}
