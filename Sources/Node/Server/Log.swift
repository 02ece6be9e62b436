import CLISupport
import Engine
import Glibc
import Gossip
import JSON
import Synchronization
import Transport

/// The log of the process: one line for each record, on standard error.
struct Log: Sendable {
    enum Format: Sendable, Equatable {
        /// `2026-11-21T09:45:00.123Z info  node-1 message`
        case text
        /// `{"time":"…","level":"info","name":"node-1","message":"…"}`
        case json
    }

    /// The formats and the levels by their names in flags.
    static let formats: [(String, Format)] = [("text", .text), ("json", .json)]
    static let levels = LogLevel.allCases.map { ("\($0)", $0) }

    /// The node's name; nil if `hypha cluster` prefixes the lines with it.
    let name: String?
    let format: Format
    /// Records below this level are not written. Copies of the log share it.
    var minimum: LogLevel {
        get { LogLevel(rawValue: shared.level.load(ordering: .relaxed)) ?? .info }
        nonmutating set { shared.level.store(newValue.rawValue, ordering: .relaxed) }
    }
    /// Whether lines start with their syslog priority, by which `journalctl -p` filters. See sd-daemon(3).
    var marksPriority: Bool {
        get { shared.marksPriority.load(ordering: .relaxed) }
        nonmutating set { shared.marksPriority.store(newValue, ordering: .relaxed) }
    }
    private let shared: Shared
    /// Receives each formatted line, including its newline.
    var sink: @Sendable ([UInt8]) -> Void

    init(
        name: String?, format: Format = .text, minimum: LogLevel = .info,
        sink: @escaping @Sendable ([UInt8]) -> Void = { bytes in writeAll(bytes, to: STDERR_FILENO) }
    ) {
        (self.name, self.format, shared, self.sink) = (name, format, Shared(minimum), sink)
    }

    private final class Shared: Sendable {
        let level: Atomic<Int>
        let marksPriority = Atomic(false)
        init(_ level: LogLevel) { self.level = Atomic(level.rawValue) }
    }

    /// Writes one record. Below the minimum level, the message is not evaluated.
    func callAsFunction(_ level: LogLevel, _ message: @autoclosure () -> String) {
        guard level >= minimum else { return }
        let bytes = line(level, message(), wallMilliseconds: WallClock.milliseconds())
        sink(marksPriority ? Array(Self.priority(level).utf8) + bytes : bytes)
    }

    private static func priority(_ level: LogLevel) -> String {
        switch level {
        case .debug: "<7>"
        case .info: "<6>"
        case .warning: "<4>"
        case .error: "<3>"
        }
    }

    /// Whether standard error leads to systemd's journal. A process with other streams can inherit the variable.
    static var isConnectedToJournal: Bool {
        var status = stat()
        guard fstat(STDERR_FILENO, &status) == 0 else { return false }
        return ProcessEnvironment.variables["JOURNAL_STREAM"] == "\(status.st_dev):\(status.st_ino)"
    }

    /// The bytes of one record. Control characters are escaped, since messages may contain text from the network.
    func line(_ level: LogLevel, _ message: String, wallMilliseconds: UInt64) -> [UInt8] {
        let time = ISOTime.text(milliseconds: wallMilliseconds)
        switch format {
        case .text:
            let owner = name.map { "\($0) " } ?? ""
            let word = level == .warning ? "warn" : "\(level)"
            return Array("\(time) \(padded(word, 5)) \(owner)\(printable(message))\n".utf8)
        case .json:
            let record = JSONValue.members([
                "time": .string(time), "level": .string("\(level)"), "name": name.map(JSONValue.string),
                "message": .string(message),
            ])
            return record.encoded() + [UInt8(ascii: "\n")]
        }
    }
}
