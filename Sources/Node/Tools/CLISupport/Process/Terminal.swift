import Glibc

/// A failure of the operating system or another program.
package struct Problem: Error, Equatable, CustomStringConvertible {
    package let reason: String
    package init(_ reason: String) { self.reason = reason }
    package var description: String { reason }
}

/// The program as the user called it, for messages that name a command to type. A path below the working directory is
/// shown without that directory.
package var programName: String {
    let called = CommandLine.arguments.first ?? "hypha"
    guard called.contains("/"), let raw = getcwd(nil, 0) else { return called }
    defer { free(raw) }
    let here = String(cString: raw) + "/"
    return called.hasPrefix(here) ? String(called.dropFirst(here.count)) : called
}

/// Writes to standard output.
package func printOutput(_ text: String) { writeAll(Array(text.utf8), to: STDOUT_FILENO) }

/// Whether the reader of standard output has closed its end, as it does when it crashes.
package func isOutputClosed() -> Bool {
    var output = pollfd(fd: STDOUT_FILENO, events: 0, revents: 0)
    return poll(&output, 1, 0) > 0
}

/// Writes a line to standard error, after the program's name.
package func printError(_ text: String) { writeAll(Array("hypha: \(text)\n".utf8), to: STDERR_FILENO) }

/// Writes all bytes and waits for a slow reader. Returns false if it has dropped some, as when the reader is gone.
@discardableResult
package func writeAll(_ bytes: [UInt8], to descriptor: Int32) -> Bool {
    var written = 0
    while written < bytes.count {
        let count = bytes.withUnsafeBytes {
            write(descriptor, $0.baseAddress?.advanced(by: written), $0.count - written)
        }
        if count >= 0 {
            written += count
        } else if errno == EAGAIN {  // another program made the terminal non-blocking
            var waiting = pollfd(fd: descriptor, events: Int16(POLLOUT), revents: 0)
            if poll(&waiting, 1, 1_000) <= 0 { return false }
        } else if errno != EINTR {
            return false
        }
    }
    return true
}

/// Escapes the control characters in `text` (`\n`, `\u{1b}`), so that it stays on one line and cannot control the
/// terminal.
package func printable(_ text: String) -> String {
    let isControl = { (value: UInt32) in value < 0x20 || (0x7f...0x9f).contains(value) }
    guard text.unicodeScalars.contains(where: { isControl($0.value) }) else { return text }
    return text.unicodeScalars.reduce(into: "") { out, scalar in
        switch scalar {
        case "\n": out += "\\n"
        case "\r": out += "\\r"
        case "\t": out += "\\t"
        case _ where isControl(scalar.value): out += "\\u{\(String(scalar.value, radix: 16))}"
        default: out.unicodeScalars.append(scalar)
        }
    }
}

/// `text` with spaces up to `width` characters; longer text stays as it is.
package func padded(_ text: String, _ width: Int) -> String {
    text + String(repeating: " ", count: max(0, width - text.count))
}

extension StringProtocol {
    /// Whether every byte is an ASCII letter, a digit, or one of `others`.
    package func isAlphanumeric(or others: String) -> Bool {
        utf8.allSatisfy { (0x30...0x39).contains($0) || (0x61...0x7a).contains($0 | 0x20) || others.utf8.contains($0) }
    }
}

/// `text` as one word of a shell command.
package func shellQuoted(_ text: String) -> String {
    if text.isAlphanumeric(or: "/._-+:,@%"), !text.isEmpty { return text }
    return "'" + text.split(separator: "'", omittingEmptySubsequences: false).joined(separator: "'\\''") + "'"
}
