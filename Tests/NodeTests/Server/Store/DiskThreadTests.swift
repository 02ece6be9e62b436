@testable import Engine
import Glibc
import Testing
import Transport

@testable import Server

@Suite("The disk thread on a real disk")
struct DiskThreadTests {
    @Test("A segment that is begun while its directory is elsewhere is found once the directory is back")
    func movedDirectory() throws {
        let folder = try Folder()
        let (directory, elsewhere) = (try DirectoryPath.open(folder.path), folder.path + ".moved")
        defer { close(directory) }
        var writer = DiskWriter(SystemFiles(directory: directory), directory: folder.path, clock: MonotonicClock.now)
        defer { writer.close() }
        var watch = DirectoryWatch(folder.path, opened: directory, files: [], reserve: nil)
        try #require(rename(folder.path, elsewhere) == 0)
        watch.note(.segment(1, [1]), writer.perform(.segment(1, [1])))
        #expect(watch.missingFile(isThorough: true) == "\(folder.path)/log-0000000000000001")
        try #require(rename(elsewhere, folder.path) == 0)
        #expect(watch.missingFile(isThorough: true) == nil)
    }

    @Test("Jobs are done in order, each result wakes the loop, and in the end the file has only the written bytes")
    func real() throws {
        let folder = try Folder()
        let directory = try DirectoryPath.open(folder.path)
        defer { close(directory) }
        let loop = try EventLoop()
        let waker = loop.waker
        let writer = DiskWriter(
            SystemFiles(directory: directory), directory: folder.path, room: .init(step: 1 << 16),
            clock: MonotonicClock.now)
        let thread = DiskThread(writer, clock: MonotonicClock.now, wake: { waker.wake() })
        var answers: [String] = []
        var woken = 0
        loop.onWake = {
            woken += 1
            for result in thread.takeResults() {
                switch result {
                case .committed(let hasCapacity): answers.append("committed \(hasCapacity)")
                case .snapshotSaved(let number): answers.append("saved \(number)")
                case .room(let isThere): answers.append("room \(isThere)")
                default: Issue.record("\(result)")
                }
            }
            if answers.count == 203 { loop.stop() }
        }
        var expected: [UInt8] = [1, 2, 3]
        thread.add(.segment(1, [1, 2, 3]))
        for number in 0..<200 as Range<UInt8> {
            let bytes = [UInt8](repeating: number &+ 1, count: Int(number) + 1)
            expected += bytes
            thread.add(.commit(bytes))
        }
        thread.add(.snapshot(1, [7]))
        thread.add(.finishSnapshot(1))
        thread.add(.remove([.snapshot(9)]))
        thread.add(.probeSpace)
        loop.run()
        #expect(answers == [String](repeating: "committed true", count: 201) + ["saved 1", "room true"])
        #expect(woken > 0 && woken <= 203)
        let health = thread.health()
        #expect(health.syncs.count == 204 && health.bytesWritten == expected.count + 1 && health.snapshots == 1)
        #expect(health.waitingJobs == 0 && health.busyMicroseconds == 0 && health.unremoved == 0)
        #expect(health.syncs.sum > 0 && health.reservedBytes > 0)
        #expect(folder.read("log-0000000000000001")?.starts(with: expected) == true)
        thread.close()
        #expect(folder.read("log-0000000000000001") == expected && folder.read("state-0000000000000001") == [7])
    }
}
