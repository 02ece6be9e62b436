import Glibc

/// Access to the host's arguments, files and standard streams. It deliberately offers no clock and no randomness.
enum Terminal {
    /// Flushes buffered output, which matters when it is redirected to a file or a pipe.
    static func flush() { fflush(nil) }

    static var arguments: [String] { Array(CommandLine.arguments.dropFirst()) }

    static var processors: Int { max(1, sysconf(Int32(_SC_NPROCESSORS_ONLN))) }

    static func exit(_ status: Int32) -> Never { Glibc.exit(status) }

    static func printError(_ text: String) { write(text, to: STDERR_FILENO) }

    /// Writes a line to the standard output without buffering, so that it survives a crash of this process.
    static func say(_ text: String) { write(text, to: STDOUT_FILENO) }

    private static func write(_ text: String, to descriptor: Int32) {
        let bytes = Array((text + "\n").utf8)
        _ = Glibc.write(descriptor, bytes, bytes.count)
    }

    /// Creates or replaces a file. Returns false on failure.
    static func write(_ text: String, to path: String) -> Bool {
        guard let file = fopen(path, "w") else { return false }
        let bytes = Array(text.utf8)
        let isComplete = fwrite(bytes, 1, bytes.count, file) == bytes.count
        return fclose(file) == 0 && isComplete
    }

    /// The non-empty lines of a file; nil if it cannot be read.
    static func lines(of path: String) -> [String]? {
        text(of: path)?.split(separator: "\n").map(String.init)
    }

    /// A file as text; nil when it cannot be read.
    static func text(of path: String) -> String? {
        guard let file = fopen(path, "r") else { return nil }
        defer { fclose(file) }
        var bytes: [UInt8] = []
        var buffer = [UInt8](repeating: 0, count: 65_536)
        while case let count = fread(&buffer, 1, buffer.count, file), count > 0 {
            bytes.append(contentsOf: buffer[..<count])
        }
        return String(decoding: bytes, as: UTF8.self)
    }
}
