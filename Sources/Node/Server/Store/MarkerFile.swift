import CEpoll
import CRDT
import CLISupport
import Engine
import Glibc
import Transport

/// A `DecisionMarker` in a shared file mapping. Setting it costs no system call, and the kernel preserves it when the
/// process is ended by a trap, the watchdog or the out-of-memory killer.
///
/// The file has slots of a fixed size: an id (8 bytes), the length of a document's name (2 bytes) and the name, in the
/// machine's byte order. Slot 0 holds the document that is being processed. The others hold the latest crashes, newest
/// first.
final class MarkerFile: DecisionMarker, @unchecked Sendable {
    private static let slots = 9
    private static let headerBytes = 10
    private static let slotBytes = 16 + DocumentMap.maximumNameBytes
    private static let fileBytes = slots * slotBytes

    private let path: String
    private let descriptor: Int32
    private let memory: UnsafeMutableRawPointer
    /// The crashes of earlier processes.
    private(set) var deaths: [CrashRecord] = []

    /// Opens or creates the file. A mark that the previous process left set is recorded as a crash.
    init(path: String) throws(Problem) {
        let descriptor = open(path, O_RDWR | O_CREAT | O_NOFOLLOW | O_CLOEXEC, 0o600)
        guard descriptor >= 0 else { throw Problem("\(path): \(String(cString: strerror(errno)))") }
        var status = stat()
        // Check the owner: without a data directory, the file is in a directory that other users can write to.
        let isOwn = fstat(descriptor, &status) == 0 && status.st_uid == geteuid() && status.st_nlink == 1
        guard isOwn, flock(descriptor, LOCK_EX | LOCK_NB) == 0, posix_fallocate(descriptor, 0, Self.fileBytes) == 0,
            let memory = mmap(nil, Self.fileBytes, PROT_READ | PROT_WRITE, MAP_SHARED, descriptor, 0),
            memory != MAP_FAILED
        else {
            Glibc.close(descriptor)
            throw Problem("\(path) belongs to another user or process, or its file system is full")
        }
        (self.path, self.descriptor, self.memory) = (path, descriptor, memory)
        if death(in: 0) != nil {
            memory.storeBytes(of: Entropy.next(), as: UInt64.self)
            (memory + Self.slotBytes).copyMemory(from: memory, byteCount: Self.fileBytes - Self.slotBytes)
            end()
        }
        deaths = (1..<Self.slots).compactMap(death)
    }

    deinit {
        munmap(memory, Self.fileBytes)
        Glibc.close(descriptor)
    }

    private func death(in slot: Int) -> CrashRecord? {
        let start = memory + slot * Self.slotBytes
        let length = Int(start.load(fromByteOffset: 8, as: UInt16.self))
        guard (1...DocumentMap.maximumNameBytes).contains(length) else { return nil }
        let name = UnsafeRawBufferPointer(start: start + Self.headerBytes, count: length)
        return CrashRecord(id: start.load(as: UInt64.self), document: String(decoding: name, as: UTF8.self))
    }

    func begin(_ kind: DocumentKind, key: [UInt8]) {
        let name = (Array(kind.prefix.utf8) + key).prefix(DocumentMap.maximumNameBytes)
        UnsafeMutableRawBufferPointer(start: memory + Self.headerBytes, count: name.count).copyBytes(from: name)
        memory.storeBytes(of: UInt16(name.count), toByteOffset: 8, as: UInt16.self)
    }

    func end() { memory.storeBytes(of: 0, toByteOffset: 8, as: UInt16.self) }

    /// Deletes the file on a graceful stop. By then the crashes that it recorded are in the replicated log.
    func remove() { unlink(path) }
}
