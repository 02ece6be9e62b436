import CEpoll
import CLISupport
import Engine
import Glibc
import Gossip
import NodeCore
import Transport

/// The data directory of a durable node, and the thread that writes to it.
final class DurableStore {
    private let lock: DirectoryLock
    private let log: Log
    private let reserve: DiskReserve?
    private var thread: DiskThread?
    private var commits = 0
    /// Nil for a node without an archive.
    private(set) var archive: ArchiveThread?

    /// Locks the directory, or throws if it cannot be used. A tenant's store uses the reserve of the node's own.
    init(
        _ path: String, supporting versions: Versions = Frame.protocols, sharingDiskWith other: DurableStore? = nil,
        log: Log
    ) throws(Problem) {
        lock = try DirectoryLock(path, supporting: versions)
        reserve = other == nil ? DiskReserve(in: lock.directory) : other?.reserve
        self.log = log
        for warning in lock.warnings { log(.warning, warning) }
    }

    var path: String { lock.path }

    /// Starts the node from the directory. If reading takes long, its progress is logged once a second.
    func open(
        _ settings: NodeSettings, acceptsLoss: Bool, rng: SeededRandom, waker: EventLoop.Waker
    ) throws(StoreError) -> NodeCore {
        var reader = try DirectoryReader(lock.directory, path: lock.path)
        let clock = MonotonicClock.now
        var room = DiskWriter<SystemFiles>.FreeSpaceLimits()
        if let space = DiskSpace(of: lock.directory) { room.step = min(room.step, space.reserveSize / 4) }
        let writer = DiskWriter(
            SystemFiles(directory: lock.directory, spare: reserve), directory: lock.path, room: room, clock: clock)
        var settings = settings
        settings.restoredWork = lock.restoredWork
        if let newest = reader.newestSegment { try writer.resync(newest) }
        var opening = DataOpening(freshReplica: settings.replica)
        opening.source = lock.source
        opening.requiredVersion = lock.requiredVersion
        opening.acceptsLoss = acceptsLoss
        let typed = [programName] + CommandLine.arguments.dropFirst().map(shellQuoted) + ["--accept-loss"]
        opening.commandToAcceptLoss = typed.joined(separator: " ")
        let begin = MonotonicClock.now()
        var reportedAt = begin
        let core = try NodeCore.open(
            settings, &reader, opening, wallMilliseconds: WallClock.milliseconds(),
            now: Instant(microseconds: MonotonicClock.now()), rng: rng
        ) { done, all in
            let now = MonotonicClock.now()
            guard now - reportedAt >= 1_000_000 else { return }
            reportedAt = now
            log(.info, "reading \(lock.path): \(done >> 20) of \(all >> 20) MiB")
        }
        log(
            .info,
            "read \(lock.path): \(core.engine.kernel.entryCount) entries in \((MonotonicClock.now() - begin) / 1_000) ms"
        )
        require(core.engine.kernel.cluster.version.required)
        reader.freeReservedSpace()
        reserve?.reclaim()
        // Gives the memory that reading needed back to the system.
        malloc_trim(0)
        let watch = DirectoryWatch(lock.path, opened: lock.directory, files: try reader.files(), reserve: reserve)
        thread = DiskThread(writer, watch: watch, clock: clock, wake: { waker.wake() })
        let history = ArchiveDirectory(parent: lock.path, spare: reserve)
        if settings.archiveBytes > 0 {
            archive = ArchiveThread(history) { waker.wake() }
        } else if (try? history.list())?.isEmpty == false {
            log(.warning, "--history-bytes is 0, so \(lock.path)/history is not used; delete it to free its space")
        }
        return core
    }

    /// Performs `Effect.requireVersion`. After a failure, not even the pending effects may run, because they announce it.
    func require(_ version: UInt8) {
        do throws(Problem) { try lock.require(version) } catch {
            printError("the node is stopping because it cannot store cluster version \(version): \(error)")
            _exit(1)
        }
    }

    /// Adds a job for the disk, and returns at once.
    func add(_ job: DiskJob) { thread?.add(job) }

    /// The results since the last call.
    func takeResults() -> [DiskResult] {
        let results = thread?.takeResults() ?? []
        guard lock.source != .own else { return results }
        // The first commit of a start has the node's id, and the second its members.
        commits += results.count { if case .committed = $0 { true } else { false } }
        if commits >= 2 {
            do throws(Problem) {
                try lock.wasRenewed()
            } catch {
                log(.warning, "\(error); the next start will take a new id once more")
            }
        }
        return results
    }

    /// The disk's statistics, for `/health` and `/metrics`.
    var health: DiskHealth? { thread?.health() }

    func checkDirectory() { thread?.checkDirectory() }

    /// Ends the thread, after at most one second for its remaining jobs.
    func close() {
        thread?.close()
        archive?.close()
    }
}
