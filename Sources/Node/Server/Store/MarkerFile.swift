import CEpoll
import CRDT
import CLISupport
import Engine
import Glibc
import Transport

/// A `DecisionMarker` in a shared file mapping. Setting it costs no system call, and the kernel preserves it when the
/// process is ended by a trap, the watchdog or the out-of-memory killer.
///
/// The file has slots of a fixed size: an id (8 bytes), the length of a document's name (2 bytes), the name, and at the end
/// 4 bytes of its version, in the machine's byte order. Slot 0 holds the document that is being processed. The next eight hold
/// the latest crashes, newest first. The last one holds the document during which the previous process was killed.
///
/// A SIGKILL or a power cut can interrupt any document. It counts as a crash only if the previous process was killed
/// during the same version of it. A busy document advances between two kills, and one that exhausts the memory does not.
final class MarkerFile: DecisionMarker, @unchecked Sendable {
    private static let crashSlots = 1...8, killSlot = 9
    /// The id in slot 0 until the process gets one of the `fatalSignals`.
    private static let unsignalled = UInt64.max
    private static let headerBytes = 10
    private static let slotBytes = 16 + DocumentMap.maximumNameBytes
    private static let versionOffset = slotBytes - 4
    private static let fileBytes = (killSlot + 1) * slotBytes

    /// Those of traps, of invalid accesses and of systemd's watchdog.
    private static let fatalSignals = [SIGILL, SIGTRAP, SIGABRT, SIGBUS, SIGFPE, SIGSEGV]
    /// For the signal handler: the memory of the file that was marked last, and the earlier handlers by signal.
    private nonisolated(unsafe) static var lastMarked: UnsafeMutableRawPointer?
    private nonisolated(unsafe) static let earlierActions = UnsafeMutablePointer<sigaction>.allocate(capacity: 32)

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
        let mark = death(in: 0)
        let isRepeated = mark == death(in: Self.killSlot) && version(in: 0) == version(in: Self.killSlot)
        if let mark, mark.id != Self.unsignalled || isRepeated {
            (memory + Self.slotBytes).copyMemory(from: memory, byteCount: Self.crashSlots.count * Self.slotBytes)
            memory.storeBytes(of: Entropy.next(), toByteOffset: Self.slotBytes, as: UInt64.self)
        }
        (memory + Self.killSlot * Self.slotBytes).copyMemory(from: memory, byteCount: Self.slotBytes)
        end()
        memory.storeBytes(of: Self.unsignalled, as: UInt64.self)
        deaths = Self.crashSlots.compactMap(death)
    }

    /// Makes fatal signals note themselves in the file, and then take their earlier course. Call it once.
    static func recordFatalSignals() {
        var action = sigaction()
        action.sa_flags = SA_SIGINFO | SA_ONSTACK
        action.__sigaction_handler.sa_sigaction = { number, info, _ in
            MarkerFile.lastMarked?.storeBytes(of: 0, as: UInt64.self)
            let code = Int(info?.pointee.si_code ?? 0)
            sigaction(number, MarkerFile.earlierActions + Int(number), nil)
            // The backtracer of a debug build would let the process continue after a signal from `kill`.
            if code == SI_USER { signal(number, SIG_DFL) }
            // A fault happens again after the return, with its original context. A signal that was sent does not.
            if code <= 0 || number == SIGTRAP { raise(number) }
        }
        for number in fatalSignals { sigaction(number, &action, earlierActions + Int(number)) }
    }

    deinit {
        if Self.lastMarked == memory { Self.lastMarked = nil }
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

    private func version(in slot: Int) -> UInt32 {
        memory.load(fromByteOffset: slot * Self.slotBytes + Self.versionOffset, as: UInt32.self)
    }

    func begin(_ document: String, version: UInt64) {
        let name = Array(document.utf8).prefix(DocumentMap.maximumNameBytes)
        memory.storeBytes(of: UInt32(truncatingIfNeeded: version), toByteOffset: Self.versionOffset, as: UInt32.self)
        UnsafeMutableRawBufferPointer(start: memory + Self.headerBytes, count: name.count).copyBytes(from: name)
        memory.storeBytes(of: UInt16(name.count), toByteOffset: 8, as: UInt16.self)
        Self.lastMarked = memory
    }

    func end() { memory.storeBytes(of: 0, toByteOffset: 8, as: UInt16.self) }

    /// Deletes the file on a graceful stop. By then the crashes that it recorded are in the replicated log.
    func remove() { unlink(path) }
}
