import CLISupport
@testable import Engine
import Foundation
import Glibc
import Testing

@testable import Server

/// Why the directory cannot be used; nil if it can.
private func refusal(_ path: String) -> String? {
    do throws(Problem) {
        _ = try DirectoryLock(path)
        return nil
    } catch {
        return error.reason
    }
}

@Suite("A data directory belongs to one node, and a copy is recognised")
struct DirectoryLockTests {
    private static let segment = DataFile.segment(1).name

    @Test("A missing directory and its missing parents are created, accessible only to their owner")
    func made() throws {
        let folder = try Folder()
        let lock = try DirectoryLock(folder["a/b/data"])
        #expect(lock.source == .own && lock.warnings.isEmpty && folder.names(in: "a/b/data") == ["lock"])
        for name in ["a", "a/b", "a/b/data"] {
            var about = stat()
            #expect(stat(folder[name], &about) == 0 && about.st_mode & 0o777 == 0o700)
        }
    }

    @Test("A second process is refused, even if the lock file was removed; the message names the first one")
    func inUse() throws {
        let folder = try Folder()
        var first: DirectoryLock? = try DirectoryLock(folder["data"])
        let expected =
            "the data directory \(folder["data"]) is in use by process \(getpid()); stop it first, or name another "
            + "directory with --data"
        #expect(refusal(folder["data"]) == expected)
        try FileManager.default.removeItem(atPath: folder["data/lock"])
        #expect(refusal(folder["data"])?.contains("is in use by another process; stop") == true)
        withExtendedLifetime(first) {}
        first = nil
        #expect(refusal(folder["data"]) == nil)
    }

    @Test("A copied directory is refused with the command that makes it usable; a moved one is accepted")
    func copied() throws {
        let folder = try Folder()
        _ = try DirectoryLock(folder["data"])
        try folder.write("data/\(Self.segment)", [1])
        try FileManager.default.moveItem(atPath: folder["data"], toPath: folder["it's moved"])
        #expect(refusal(folder["it's moved"]) == nil)
        try FileManager.default.copyItem(atPath: folder["it's moved"], toPath: folder["copy"])
        let reason = try #require(refusal(folder["copy"]))
        #expect(reason.hasPrefix("\(folder["copy"]) is a copy of a data directory"))
        #expect(reason.hasSuffix("\n  \(programName) data restore \(folder["copy"]) \(folder["copy"])-restored"))
        #expect(refusal(folder["copy"]) == reason, "again and again")
        #expect(refusal(folder["it's moved"]) == nil)
        #expect(shellQuoted("it's") == "'it'\\''s'" && shellQuoted("/a-b_c.d") == "/a-b_c.d" && shellQuoted("") == "''")
    }

    @Test("A restored directory asks for a new id until one is on the disk")
    func renewal() throws {
        let folder = try Folder()
        try FileManager.default.createDirectory(atPath: folder["data"], withIntermediateDirectories: false)
        try folder.write("data/\(Self.segment)", [1])
        let directory = try DirectoryPath.open(folder["data"])
        defer { close(directory) }
        try DirectoryLock.mark(directory, folder["data"], .renew)
        #expect(try DirectoryLock(folder["data"]).source == .restored)
        do {
            let lock = try DirectoryLock(folder["data"])
            #expect(lock.source == .restored, "it died before anything was on the disk")
            try lock.wasRenewed()
            #expect(lock.source == .own)
        }
        #expect(try DirectoryLock(folder["data"]).source == .own)
        for (state, words) in [
            (LockMark.State.backup, "is a backup, which no node may change; restore it first:\n"),
            (.copying, "was never finished; restore the backup again, with the same flags as before:\n"),
        ] {
            try DirectoryLock.mark(directory, folder["data"], state)
            #expect(refusal(folder["data"])?.contains(words) == true)
            #expect(DirectoryLock.state(directory) == state)
        }
    }

    @Test("A missing or damaged lock file is rewritten with a warning; if there is data, the node takes a new id")
    func damaged() throws {
        for text in [nil, "", "hypha-data format=1 state=live", "\u{0}\u{0}", String(repeating: "x", count: 9_999)] {
            for hasData in [false, true] {
                let folder = try Folder()
                if let text { try folder.write("lock", Array(text.utf8)) }
                if hasData { try folder.write(Self.segment, [1]) }
                let what = (text ?? "").isEmpty ? "is missing" : "is damaged"
                do {
                    let lock = try DirectoryLock(folder.path)
                    let isNew = (text ?? "").isEmpty && !hasData
                    #expect(lock.source == (hasData ? .restored : .own) && lock.warnings.isEmpty == isNew)
                    let told = "\(folder.path)/lock \(what) and was written again"
                    #expect(isNew || lock.warnings[0].hasPrefix(told))
                }
                let again = try DirectoryLock(folder.path)
                #expect(again.source == (hasData ? .restored : .own) && again.warnings.isEmpty)
            }
        }
    }

    @Test("Every flipped bit in the mark is detected")
    func flippedBits() throws {
        let mark = LockMark(state: .live, inode: 123_456_789, born: 1_795_289_551_388_143_505)
        let text = mark.text(pid: 4_711)
        #expect(try LockMark(text) == mark && LockMark.pid(in: text) == 4_711)
        let line = text.firstIndex(of: 0x0a)!
        for bit in 0..<((line + 1) * 8) {
            var flipped = text
            flipped[bit / 8] ^= 1 << (bit % 8)
            #expect(throws: LockMark.Unreadable.damaged, "bit \(bit)") { try LockMark(flipped) }
        }
        for count in 0...line { #expect(throws: LockMark.Unreadable.damaged) { try LockMark(Array(text[..<count])) } }
    }

    @Test("The mark matches only its own lock file: by inode number, and by birth time if the file system has one")
    func fits() {
        let mark = LockMark(state: .live, inode: 5, born: 7)
        #expect(mark.fits(inode: 5, born: 7) && mark.fits(inode: 5, born: 0))
        #expect(!mark.fits(inode: 5, born: 8) && !mark.fits(inode: 6, born: 7))
        #expect(LockMark(state: .live, inode: 5, born: 0).fits(inode: 5, born: 9))
    }

    @Test("A directory of a newer version is refused")
    func newer() throws {
        let folder = try Folder()
        // A later version may write more fields before the checksum.
        let marks = "hypha-data format=200 state=live inode=1 born=2 key=3"
        try folder.write("lock", Array("\(marks) check=\(LockMark.check(marks))\npid=1\n".utf8))
        let message: String? = refusal(folder.path)
        #expect(message?.hasPrefix("\(folder.path) needs a newer release of Hypha: it has cluster version 200") == true)
    }

    @Test("A path that is not a directory, or that belongs to another user, is refused with advice")
    func unusable() throws {
        let folder = try Folder()
        try folder.write("file", [1])
        #expect(refusal(folder["file"]) == "cannot open \(folder["file"]): not a directory; name a directory")
        #expect(refusal(folder["file/data"])?.contains("not a directory") == true)
        #expect(
            DirectoryPath.refusal("open", "/d", EROFS).reason
                == "cannot open /d: read-only file system; its file system is read-only: mount it writable, or name another "
                + "directory")
        // root may write everywhere.
        guard geteuid() != 0 else { return }
        chmod(folder.path, 0o500)
        #expect(
            refusal(folder.path)?.hasPrefix(
                "cannot write to \(folder.path): permission denied; give the current user access")
                == true)
    }

    @Test("Only unfinished files of an earlier process are removed")
    func leftovers() throws {
        let folder = try Folder()
        for name in ["state-0000000000000001.tmp", "room.tmp", "state-0000000000000002", "notes"] {
            try folder.write(name, [1])
        }
        _ = try DirectoryLock(folder.path)
        #expect(folder.names() == ["lock", "notes", "state-0000000000000002"])
    }
}
