import Glibc
import Transport

/// A failure of a transfer that another node would not fix: a local file cannot be used, or a blob's content is invalid.
public struct TransferError: Error, Equatable, CustomStringConvertible {
    /// One line that names the file or blob, and the cause.
    public let description: String

    package init(_ description: String) { self.description = description }
}

/// An open file that is the source or destination of a transfer. It closes when the last reference is released.
package final class LocalFile: Sendable {
    /// The amount that a transfer holds in memory.
    package static let chunkBytes = 256 << 10
    /// No node accepts a blob of this size. It keeps an endless input from filling the local disk.
    package static let maximumBytes = 4 << 30

    private let descriptor: Int32
    private let name: String

    private init(_ descriptor: Int32, name: String) throws(TransferError) {
        guard descriptor >= 0 else { throw TransferError("cannot open \(name): \(systemMessage(errno))") }
        (self.descriptor, self.name) = (descriptor, name)
    }

    deinit { close(descriptor) }

    package static func reading(_ path: String) throws(TransferError) -> LocalFile {
        try LocalFile(open(path, O_RDONLY | O_CLOEXEC), name: path)
    }

    package static func standardInput() throws(TransferError) -> LocalFile {
        try LocalFile(fcntl(STDIN_FILENO, F_DUPFD_CLOEXEC, 0), name: "standard input")
    }

    package static func standardOutput() throws(TransferError) -> LocalFile {
        try LocalFile(fcntl(STDOUT_FILENO, F_DUPFD_CLOEXEC, 0), name: "standard output")
    }

    /// An empty file in `TMPDIR`. It has no name, so it disappears however the process ends.
    package static func temporary() throws(TransferError) -> LocalFile {
        let directory = getenv("TMPDIR").map { String(cString: $0) }.flatMap { $0.isEmpty ? nil : $0 } ?? "/tmp"
        let (path, name) = ("\(directory)/hypha-\(Client.randomID())", "a temporary file in \(directory)")
        defer { unlink(path) }
        return try LocalFile(open(path, O_RDWR | O_CREAT | O_EXCL | O_CLOEXEC, 0o600), name: name)
    }

    /// Lets `write` fill a new file, which replaces `path` only if that succeeds. A device or pipe is written directly.
    static func replace(_ path: String, write: (LocalFile) async throws -> Void) async throws {
        var old = stat()
        let exists = stat(path, &old) == 0
        if exists, old.st_mode & S_IFMT != S_IFREG {
            return try await write(LocalFile(open(path, O_WRONLY | O_CLOEXEC), name: path))
        }
        // Replace the target of a symbolic link, and not the link.
        let resolved = realpath(path, nil)
        let target = resolved.map { String(cString: $0) } ?? path
        free(resolved)
        let directory = target.lastIndex(of: "/").map { target[...$0] } ?? ""
        let partial = "\(directory).hypha-\(Client.randomID())"
        let file = try LocalFile(
            open(partial, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, exists ? old.st_mode & 0o777 : 0o666), name: path)
        defer { unlink(partial) }
        try await write(file)
        guard fsync(file.descriptor) == 0, rename(partial, target) == 0 else {
            throw TransferError("cannot write \(path): \(systemMessage(errno))")
        }
    }

    /// The size of a regular file; 0 for any other.
    package var size: Int {
        var status = stat()
        return fstat(descriptor, &status) == 0 && status.st_mode & S_IFMT == S_IFREG ? status.st_size : 0
    }

    /// The unread bytes, as a file that can be read at any offset. A pipe is copied to a temporary file, because an upload
    /// must be able to start again at another node.
    package func seekable() throws(TransferError) -> LocalFile {
        if size > 0, lseek(descriptor, 0, SEEK_CUR) == 0 { return self }
        let copy = try Self.temporary()
        while case let bytes = try readChunk({ Glibc.read(descriptor, $0.baseAddress, $0.count) }), !bytes.isEmpty {
            try copy.append(bytes)
            guard copy.size < Self.maximumBytes else {
                throw TransferError("\(name) has \(Self.maximumBytes >> 30) GiB or more; split it into smaller files")
            }
        }
        return copy
    }

    /// Returns up to `chunkBytes`, and nothing at the end of the file.
    package func read(at offset: Int) throws(TransferError) -> [UInt8] {
        try readChunk { pread(descriptor, $0.baseAddress, $0.count, offset) }
    }

    package func append(_ bytes: [UInt8]) throws(TransferError) {
        var rest = bytes[...]
        while !rest.isEmpty {
            let count = try retrying("write", POLLOUT) {
                rest.withUnsafeBytes { write(descriptor, $0.baseAddress, $0.count) }
            }
            rest = rest.dropFirst(count)
        }
    }

    private func readChunk(_ call: (UnsafeMutableRawBufferPointer) -> Int) throws(TransferError) -> [UInt8] {
        var bytes = [UInt8](repeating: 0, count: Self.chunkBytes)
        let count = try retrying("read", POLLIN) { bytes.withUnsafeMutableBytes(call) }
        bytes.removeLast(bytes.count - count)
        return bytes
    }

    /// Repeats a system call after a signal, and waits if another process has made a shared stream non-blocking.
    private func retrying(_ verb: String, _ events: Int32, _ call: () -> Int) throws(TransferError) -> Int {
        while true {
            let (count, code) = (call(), errno)
            if count >= 0 { return count }
            guard code == EINTR || code == EAGAIN else {
                throw TransferError("cannot \(verb) \(name): \(systemMessage(code))")
            }
            var entry = pollfd(fd: descriptor, events: Int16(events), revents: 0)
            poll(&entry, 1, -1)
        }
    }
}
