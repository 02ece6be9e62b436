import CLISupport
import Glibc

/// Reads key presses from the terminal without waiting for Enter. Reads nothing if standard input is not a terminal, or
/// while another process is in the foreground.
package struct Keyboard {
    private var before = termios()
    private let isTerminal: Bool

    init() { isTerminal = tcgetattr(STDIN_FILENO, &before) == 0 }

    /// Whether this process may read the terminal now. Reading from the background would suspend it with SIGTTIN.
    var isInForeground: Bool { isTerminal && tcgetpgrp(STDIN_FILENO) == getpgrp() }

    /// Turns off line buffering and echo. Ctrl-C and Ctrl-Z still work.
    func open() {
        guard isInForeground else { return }
        var now = before
        now.c_lflag &= ~tcflag_t(ICANON | ECHO)
        tcsetattr(STDIN_FILENO, TCSANOW, &now)
    }

    /// Restores the terminal's settings.
    func close() {
        guard isInForeground else { return }
        var before = before
        tcsetattr(STDIN_FILENO, TCSANOW, &before)
    }

    /// Prompts for a secret without echoing it. Throws `missing` if there is no terminal.
    package static func secret(_ prompt: String, else missing: UsageError) throws(UsageError) -> String {
        var before = termios()
        guard tcgetattr(STDIN_FILENO, &before) == 0 else { throw missing }
        var silent = before
        silent.c_lflag &= ~tcflag_t(ECHO)
        // This discards earlier input. It comes before the prompt, so that a quick answer is neither lost nor shown.
        tcsetattr(STDIN_FILENO, TCSAFLUSH, &silent)
        writeAll(Array(prompt.utf8), to: STDERR_FILENO)
        defer {
            tcsetattr(STDIN_FILENO, TCSAFLUSH, &before)
            writeAll([UInt8(ascii: "\n")], to: STDERR_FILENO)
        }
        return trimmed(readLine() ?? "")
    }

    /// Asks a question that has the default answer no. Without a terminal, it asks nothing and returns true.
    static func confirms(_ question: String) -> Bool {
        guard Keyboard().isInForeground else { return true }
        writeAll(Array("\(question) [y/N] ".utf8), to: STDERR_FILENO)
        return ["y", "yes"].contains(trimmed(readLine() ?? "").lowercased())
    }

    /// Returns the keys pressed since the last call. Ignores escape sequences, such as cursor and function keys.
    func read() -> [UInt8] {
        var buffer = [UInt8](repeating: 0, count: 64)
        let count = buffer.withUnsafeMutableBytes { Glibc.read(STDIN_FILENO, $0.baseAddress, $0.count) }
        return count > 0 && buffer[0] != 0x1b ? Array(buffer[..<count]) : []
    }
}
