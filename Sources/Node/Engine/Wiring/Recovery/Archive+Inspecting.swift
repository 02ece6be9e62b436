import CRDT
import Gossip

extension ArchiveFiles {
    /// The numbers of all segments.
    package mutating func numbers() throws(StoreError) -> Set<UInt64> { Set(try list().map { $0.number }) }

    /// Erases the chunks that `secrets` cannot decrypt. A node then salvages the rest of their segments, as after damage.
    package mutating func discardUnreadable(_ secrets: Cluster.Secrets?) throws(StoreError) {
        var seal = secrets.map { RecordSeal($0) }
        for (number, size) in try list() {
            guard let segment = try ArchiveSegment.load(number, size: size, &self) else { continue }
            var file = try read(number, from: 0, count: size)
            for chunk in segment.blocks.map(\.chunk) + segment.indexChunks {
                let range = segment.bodyOffset + chunk.lowerBound..<segment.bodyOffset + chunk.upperBound
                guard range.upperBound <= file.count,
                    let (bytes, isSealed) = segment.content(of: Array(file[range]), at: chunk.lowerBound), isSealed,
                    seal?.open(bytes.span.bytes) == nil
                else { continue }
                file.replaceSubrange(range, with: repeatElement(0xff, count: range.count))
            }
            try write(number, file)
        }
    }
}

extension DataReport {
    /// Verifies every checksum of an archive, and adds its files to the report. Encrypted blocks need no key for this.
    /// It changes no file, and may run while a node uses the archive.
    package mutating func addArchive(_ archive: inout some ArchiveFiles, _ secrets: Cluster.Secrets?) throws(StoreError)
    {
        var seal = secrets.map { RecordSeal($0) }
        for (number, size) in try archive.list().sorted(by: { $0.number < $1.number }) {
            let file = try inspect(number, size: size, &archive, &seal)
            if let problem = file.problem {
                // A file that a running node has just removed reads as empty.
                guard try archive.numbers().contains(number) else { continue }
                damage.append("\(file.name) is damaged: \(problem)")
            }
            files.append(file)
            archivedEvents += file.entries
        }
    }

    private mutating func inspect(
        _ number: UInt64, size: Int, _ archive: inout some ArchiveFiles, _ seal: inout RecordSeal?
    ) throws(StoreError)
        -> File
    {
        var file = File(name: "history/\(Archive.fileName(number))", size: UInt64(size))
        guard let segment = try ArchiveSegment.load(number, size: size, &archive) else {
            file.problem = "its summary cannot be read"
            return file
        }
        file.entries = segment.eventCount
        blobReferences.formUnion(segment.blobs.map(\.digest))
        requiredBlobs.formUnion(segment.blobs.map(\.digest))
        missingHistory = missingHistory.subtracting(segment.covered)
        for chunk in segment.blocks.map(\.chunk) + segment.indexChunks {
            let offset = segment.bodyOffset + chunk.lowerBound
            let bytes = try archive.read(number, from: offset, count: chunk.count)
            if let (content, isSealed) = segment.content(of: bytes, at: chunk.lowerBound) {
                if isSealed, seal?.open(content.span.bytes) == nil { lacksKey = true }
                file.records += 1
            } else if file.problem == nil {
                file.problem = "\(chunk.count) bytes at offset \(offset) are corrupt"
            }
        }
        let hasSummaries = try segment.hasIntactSummaries(&archive)
        if file.problem == nil, segment.isDamaged || !hasSummaries {
            file.problem = "one copy of its summary is corrupt, or its size is wrong"
        }
        return file
    }
}
