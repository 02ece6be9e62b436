import CRDT
import Engine
import Glibc
import Gossip
import JSON
import Testing
import Transport

@testable import Server

private let chunk = BlobLayout.chunkBytes
private let ada = Owner(key: "ada")

/// Bytes whose chunks all differ.
private func contents(_ size: Int) -> [UInt8] {
    Array(repeatElement(Array(UInt8(0)...250), count: size / 251 + 1).flatMap { $0 }.prefix(size))
}

/// The keys with these numbers. The last one is current, and the others are dropped.
private func keys(_ numbers: UInt8...) throws -> Cluster.Secrets {
    let all = numbers.map { ClusterKey(random: Array(repeating: $0, count: 36), createdMs: UInt64($0)) }
    let cipher = SystemCipher(library: try OpenSSL.shared.get())
    var secrets = Cluster.Secrets(KeyRing(all), sealing: all[all.count - 1].id, cipher: cipher)
    for key in all.dropLast() { secrets.ring.drop(key.id) }
    return secrets
}

/// An executor on a real directory.
private struct Disk {
    let folder: Folder
    let resources: BlobResources
    let executor: BlobExecutor
    var store: BlobDirectory { executor.store }

    init(_ folder: Folder? = nil, secrets: Cluster.Secrets? = nil, isTemporary: Bool = false) throws {
        self.folder = try folder ?? Folder()
        resources = BlobResources(try EventLoop().waker)
        executor = BlobExecutor(
            isTemporary ? .temporary(TemporaryFolders(parent: self.folder.path)) : .data(self.folder.path), realm: "",
            secrets: secrets, resources, results: BlobResults(log: Log(name: nil, sink: { _ in }), wake: {}))
    }

    /// Runs jobs until all work has finished, and summarises the results.
    @discardableResult func run(_ jobs: BlobJob...) -> [String] {
        for job in jobs { executor.add(job) }
        for pool in [resources.reads, resources.maintenance, resources.changes] { pool.drain(milliseconds: 60_000) }
        return executor.results.take().flatMap { result -> [String] in
            switch result {
            case .listed(let files, let isLast):
                files.map { "\($0.owner.name.text) \($0.size)" } + (isLast ? ["end"] : [])
            case .committed(_, nil), .written(_, .success), .fetched(_, .success): ["stored"]
            case .committed, .written, .fetched: ["failed"]
            case .read(_, let bytes): ["read \(bytes.count)"]
            case .verified: ["verified"]
            case .damaged: ["damaged"]
            case .keyMissing: ["key missing"]
            case .removed: ["removed"]
            }
        }
    }

    func stage(_ bytes: [UInt8]) throws -> StagedBlob {
        let writer = try store.makeWriter(owner: ada, mediaType: "image/png", expectedSize: nil)
        for piece in [Array(bytes.prefix(7)), Array(bytes.dropFirst(7))] { try writer.append(piece.span.bytes) }
        return try store.stage(writer)
    }

    func upload(_ bytes: [UInt8]) throws -> BlobDigest {
        let staged = try stage(bytes)
        #expect(run(.commit(staged)) == ["stored"])
        return staged.info.digest
    }

    func edit(_ digest: BlobDigest, _ change: (inout [UInt8]) -> Void) throws {
        var bytes = try #require(folder.read("blobs/\(digest.hex)"))
        change(&bytes)
        try folder.write("blobs/\(digest.hex)", bytes)
    }
}

@Suite("Blob files")
struct BlobExecutorTests {
    @Test("A blob reads back whole and in ranges", arguments: [0, 1, 131_072, 131_073, 700_000], [false, true])
    func roundTrip(size: Int, hasKey: Bool) throws {
        let (disk, bytes) = (try Disk(secrets: hasKey ? keys(1) : nil), contents(size))
        let reader = try disk.store.open(try disk.upload(bytes))
        #expect(reader.header.mediaType == "image/png" && reader.header.info.owner == ada)
        #expect(try reader.readAll() == bytes)
        try reader.audit()
        for start in [chunk, 0, chunk - 1] where start < size {
            let end = min(start + 9, size)
            #expect(Array(try reader.read(start..<end)) == Array(bytes[start..<min(end, (start / chunk + 1) * chunk)]))
        }
    }

    @Test("A change to any byte of a file is detected, also without its key", arguments: [false, true])
    func everyByte(hasKey: Bool) throws {
        let disk = try Disk(secrets: hasKey ? keys(1) : nil)
        let digest = try disk.upload(Array("abc".utf8))
        #expect(digest.hex == "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad")
        let path = disk.store.folder.path(of: digest)
        for offset in 0..<(try disk.store.open(digest).layout.fileBytes) {
            try disk.edit(digest) { $0[offset] ^= 1 }
            #expect(throws: BlobError.self) { try BlobReader(path: path, digest: digest, ring: nil).audit() }
            try disk.edit(digest) { $0[offset] ^= 1 }
        }
        try BlobReader(path: path, digest: digest, ring: nil).audit()
        try disk.edit(digest) { $0.removeLast() }
        #expect(disk.run(.read(digest)) == ["damaged"])
    }

    @Test("A chunk is valid only in its own place, and a read reports the damage")
    func misplacedChunk() throws {
        let disk = try Disk()
        let digest = try disk.upload(contents(2 * chunk))
        let reader = try disk.store.open(digest)
        try disk.edit(digest) { $0[reader.layout.range(ofChunk: 1)] = $0[reader.layout.range(ofChunk: 0)] }
        #expect(Array(try reader.read(0..<3)) == [0, 1, 2])
        #expect(throws: BlobError.self) { _ = try reader.chunk(1) }
        #expect(disk.run() == ["damaged"])
        // After a repair, a reader of the old file must not condemn the new one.
        _ = try disk.upload(contents(2 * chunk))
        #expect(throws: BlobError.self) { _ = try reader.chunk(1) }
        #expect(disk.run().last == "verified")
    }

    @Test("Verification encrypts a file that has no key or a dropped one")
    func rotation() throws {
        let disk = try Disk()
        let digest = try disk.upload(contents(100))
        for secrets in [try keys(1), try keys(1, 2)] {
            disk.store.secrets = secrets
            #expect(disk.run(.verify(digest)) == ["verified"])
            #expect(disk.store.layout(of: digest)?.keyID == secrets.sealing)
            #expect(disk.folder.read("blobs/\(digest.hex)")?.firstRange(of: contents(16)) == nil)
        }
        disk.store.secrets = try keys(3)
        #expect(disk.run(.verify(digest)) == ["key missing"])
        disk.store.secrets = try keys(2)
        #expect(try disk.store.open(digest).readAll() == contents(100))
    }

    @Test("Encrypting a file again does not undo its removal")
    func lateReplacement() throws {
        let disk = try Disk()
        let digest = try disk.upload([1])
        let layout = try #require(disk.store.layout(of: digest))
        let draft = try #require(disk.store.take(try disk.stage([1])))
        disk.run(.remove(digest))
        BlobChanges(disk.store, results: disk.executor.results, threads: disk.resources.changes).add(
            .replace(layout, with: draft))
        disk.run()
        #expect(disk.store.folder.inode(of: digest) == nil)
    }

    @Test("Writes and removals take effect in their order")
    func order() throws {
        let disk = try Disk()
        let (digest, write) = (try disk.upload([1]), BlobJob.write([1], ada, BlobTicket(1)))
        #expect(disk.run(write, .remove(digest), write, .remove(digest)) == ["stored", "removed", "stored", "removed"])
        #expect(disk.folder.names(in: "blobs") == [])
        disk.run(.remove(digest), write)
        #expect(disk.run(.read(digest)) == ["read 1"])
    }

    @Test("An upload that is refused, dropped or discarded leaves no file")
    func abandoned() throws {
        let disk = try Disk()
        #expect(throws: BlobError.full) { try disk.store.makeWriter(owner: ada, mediaType: "", expectedSize: 1 << 60) }
        _ = try disk.store.makeWriter(owner: ada, mediaType: "", expectedSize: 1)
        let staged = try disk.stage([1])
        disk.store.discard(staged)
        disk.run()
        #expect(disk.run(.commit(staged)) == ["failed"])
        #expect(disk.folder.names(in: "blobs") == [])
    }

    @Test("A start lists the files, and removes only the drafts of earlier processes")
    func restart() throws {
        let old = try Disk()
        #expect(old.run(.list) == ["end"] && old.folder.names() == [])
        _ = (try old.upload([1, 2]), try old.stage([3]))
        try old.edit(try old.upload([4])) { $0 = [] }
        let new = try Disk(old.folder)
        let staged = try new.stage([5])
        #expect(new.run(.list).sorted() == ["ada 2", "damaged", "end", "operator 0"])
        #expect(new.run(.commit(staged)) == ["stored"])
        #expect(old.folder.names(in: "blobs").count == 3)
    }

    @Test("The temporary folders of killed nodes are removed, but neither one in use nor the target of a link")
    func temporary() throws {
        let disk = try Disk(isTemporary: true)
        let digest = try disk.upload([1])
        for name in ["hypha-blobs-1", "other"] {
            mkdir(disk.folder[name], 0o700)
            try disk.folder.write("\(name)/file", [1])
        }
        symlink("other", disk.folder["hypha-blobs-2"])
        TemporaryFolders(parent: disk.folder.path).removeLeftovers(on: disk.resources.maintenance)
        #expect(disk.run(.verify(digest)) == ["verified"])
        disk.store.close()
        disk.run()
        #expect(throws: BlobError.self) { try disk.stage([2]) }
        #expect(disk.folder.names() == ["hypha-blobs-2", "other"] && disk.folder.names(in: "other") == ["file"])
    }
}
