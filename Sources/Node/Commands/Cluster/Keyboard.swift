import Client
import Glibc

/// Keys as they are pressed at the terminal, without Enter. There are none if standard input is no terminal, or while
/// another program uses it.
package struct Keyboard {
    private var before = termios()
    private let isTerminal: Bool

    init() { isTerminal = tcgetattr(STDIN_FILENO, &before) == 0 }

    /// Whether this program may read the terminal now: one in the background would be stopped.
    var isOurs: Bool { isTerminal && tcgetpgrp(STDIN_FILENO) == getpgrp() }

    /// Gets each key at once and does not show it. Ctrl-C and Ctrl-Z still work.
    func open() {
        guard isOurs else { return }
        var now = before
        now.c_lflag &= ~tcflag_t(ICANON | ECHO)
        tcsetattr(STDIN_FILENO, TCSANOW, &now)
    }

    /// Makes the terminal as it was.
    func close() {
        guard isOurs else { return }
        var before = before
        tcsetattr(STDIN_FILENO, TCSANOW, &before)
    }

    /// Asks at the terminal for a text that it does not show. Throws `missing` where there is no terminal.
    package static func secret(_ question: String, else missing: UsageError) throws(UsageError) -> String {
        var before = termios()
        guard tcgetattr(STDIN_FILENO, &before) == 0 else { throw missing }
        var silent = before
        silent.c_lflag &= ~tcflag_t(ECHO)
        writeAll(Array(question.utf8), to: STDERR_FILENO)
        tcsetattr(STDIN_FILENO, TCSAFLUSH, &silent)
        defer {
            tcsetattr(STDIN_FILENO, TCSAFLUSH, &before)
            writeAll([UInt8(ascii: "\n")], to: STDERR_FILENO)
        }
        return trimmed(readLine() ?? "")
    }

    /// The keys that were pressed. Cursor and function keys, which begin with an escape, are left out.
    func read() -> [UInt8] {
        var room = [UInt8](repeating: 0, count: 64)
        let count = room.withUnsafeMutableBytes { Glibc.read(STDIN_FILENO, $0.baseAddress, $0.count) }
        return count > 0 && room[0] != 0x1b ? Array(room[..<count]) : []
    }
}
