import CRDT
import Gossip

/// The first line of the file `lock` in a data directory: the purpose of the directory, and the identity of the lock
/// file. A copied lock file has another identity, which shows that the directory is a copy.
///
/// The second line names the process that holds the lock, for people. It is not part of the checksum.
struct LockMark: Equatable {
    /// The purpose of a directory.
    enum State: String, CaseIterable {
        /// The directory of a node.
        case live
        /// A restored directory: the next start takes a new id.
        case renew
        /// Like `renew`, and the next start founds a new cluster.
        case found
        /// Like `found`, and that start pauses all executions and schedules.
        case foundPaused = "found-paused"
        /// A backup, on which no node may run.
        case backup
        /// An unfinished copy.
        case copying
    }

    /// Why a lock file cannot be read.
    enum Unreadable: Error, Equatable {
        /// The checksum does not match, or a part is missing.
        case damaged
        /// A newer version of Hypha wrote it, with this data format.
        case newer(format: Int)
    }

    var state: State
    var inode: UInt64
    /// The creation time of the lock file, in nanoseconds since 1970; 0 if the file system does not report it.
    var born: UInt64
    /// `ClusterVersion.required`. It stops an earlier release before that has changed any file.
    var format = ClusterVersion.first

    /// Whether the mark belongs to this lock file. Inode numbers are reused, so both values must match.
    func fits(inode: UInt64, born: UInt64) -> Bool {
        self.inode == inode && (self.born == born || self.born == 0 || born == 0)
    }

    /// The text of the lock file.
    func text(pid: Int32) -> [UInt8] {
        let marks = "hypha-data format=\(format) state=\(state.rawValue) inode=\(inode) born=\(born)"
        return Array("\(marks) check=\(Self.check(marks))\npid=\(pid)\n".utf8)
    }

    /// The process id in a lock file, if there is one.
    static func pid(in bytes: [UInt8]) -> Int32? {
        let lines = bytes.split(separator: 0x0a).map { String(decoding: $0, as: UTF8.self) }
        return lines.count == 2 ? value(lines[1][...], "pid").flatMap { Int32($0) } : nil
    }

    private static func value(_ word: Substring, _ name: String) -> Substring? {
        word.hasPrefix("\(name)=") ? word.dropFirst(name.utf8.count + 1) : nil
    }

    /// The checksum that ends the first line, as 16 hexadecimal digits.
    static func check(_ text: String) -> String {
        let digits = String(XXH64.hash(Array(text.utf8).span.bytes), radix: 16)
        return String(repeating: "0", count: 16 - digits.utf8.count) + digits
    }
}

extension LockMark {
    /// Reads the text of a lock file.
    init(_ bytes: [UInt8], newest: UInt8 = Frame.protocols.upperBound) throws(Unreadable) {
        guard let line = bytes.split(separator: 0x0a, maxSplits: 1, omittingEmptySubsequences: false).first,
            bytes.count > line.count, let text = String(validating: line, as: UTF8.self)
        else { throw .damaged }
        let words = text.split(separator: " ", omittingEmptySubsequences: false)
        // The first two words and the last one stay the same in newer formats.
        guard words.count >= 3, words[0] == "hypha-data",
            let format = Self.value(words[1], "format").flatMap({ Int($0) }),
            let check = Self.value(words[words.count - 1], "check"),
            check == Self.check(words.dropLast().joined(separator: " "))
        else { throw .damaged }
        guard format <= newest else { throw .newer(format: format) }
        guard words.count == 6, let state = Self.value(words[2], "state").flatMap({ State(rawValue: String($0)) }),
            let inode = Self.value(words[3], "inode").flatMap({ UInt64($0) }),
            let born = Self.value(words[4], "born").flatMap({ UInt64($0) })
        else { throw .damaged }
        self.init(state: state, inode: inode, born: born, format: UInt8(clamping: format))
    }
}
