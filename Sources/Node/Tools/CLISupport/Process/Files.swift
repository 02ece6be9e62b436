import Glibc
import Transport

/// Reads a file, and stops once it has at least `enough` bytes.
package func readFile(_ path: String, enough: Int) throws(Problem) -> [UInt8] {
    let descriptor = open(path, O_RDONLY | O_CLOEXEC)
    guard descriptor >= 0 else { throw Problem(systemMessage(errno)) }
    defer { close(descriptor) }
    var (bytes, chunk) = ([UInt8](), [UInt8](repeating: 0, count: 65_536))
    while bytes.count < enough {
        let count = chunk.withUnsafeMutableBytes { read(descriptor, $0.baseAddress, $0.count) }
        if count < 0, errno == EINTR { continue }
        guard count >= 0 else { throw Problem(systemMessage(errno)) }
        if count == 0 { break }
        bytes += chunk[..<count]
    }
    return bytes
}

/// Replaces a file with one that only this user can read.
package func writePrivateFile(_ bytes: [UInt8], to path: String) throws(Problem) {
    unlink(path)
    let file = open(path, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0o600)
    guard file >= 0 else { throw Problem("cannot write \(path): \(systemMessage(errno))") }
    writeAll(bytes, to: file)
    close(file)
}
