import JSON

extension Client {
    /// The most bytes of blobs that are loaded into memory for one value by default.
    public static let maximumLoadedBytes = 64 << 20

    /// Returns a value whose JSON has at most 64 KiB unchanged. A larger one is moved into a blob and replaced by its
    /// reference, which ``resolve(_:maximumBytes:)`` reverses.
    ///
    /// If an object is large only because of some large fields, each of those is moved instead, so that a workflow's
    /// expressions can still read the others.
    public func storeIfLarge(_ value: JSONValue) async throws -> JSONValue {
        guard value.isLarge else { return value }
        guard case .object(var fields) = value, !JSONValue.object(fields.filter { !$0.value.isLarge }).isLarge else {
            return try await move(value)
        }
        for index in fields.indices where fields[index].value.isLarge {
            fields[index].value = try await move(fields[index].value)
        }
        return .object(fields)
    }

    private func move(_ value: JSONValue) async throws -> JSONValue {
        try await upload(value.encoded(), UploadOptions(mediaType: "application/json")).asMoved(value).json
    }

    /// Replaces the references to moved values by those values. References to files stay, for you to download.
    ///
    /// - Throws: ``TransferError`` if the values have more than `maximumBytes` together.
    public func resolve(_ value: JSONValue, maximumBytes: Int = maximumLoadedBytes) async throws -> JSONValue {
        var (value, remainingBytes, depth) = (value, maximumBytes, 0)
        while case let moved = value.blobReferences.filter(\.isMovedValue), !moved.isEmpty {
            depth += 1
            guard depth <= BlobReference.maximumDepth else {
                throw TransferError("the blob \(moved[0].digest) is nested in \(depth - 1) others; flatten the value")
            }
            var values: ArraySlice<JSONValue> = []
            for (blob, bytes) in zip(moved, try await download(moved, within: &remainingBytes)) {
                do { values.append(try JSONValue(bytes)) } catch {
                    throw TransferError("the blob \(blob.digest) has the encoding json, but is not JSON: \(error)")
                }
            }
            value = value.replacingBlobReferences { $0.isMovedValue ? values.popFirst() : nil }
        }
        return value
    }

    private func download(_ blobs: [BlobReference], within remainingBytes: inout Int) async throws -> [[UInt8]] {
        var contents: [[UInt8]] = []
        for blob in blobs {
            let bytes = try await download(blob, maximumBytes: remainingBytes)
            remainingBytes -= bytes.count
            contents.append(bytes)
        }
        return contents
    }

    // MARK: - Other protocols

    /// Moves the files that parts hold themselves into blobs.
    package func storeFiles(in parts: [TaskPart]) async throws -> [TaskPart] {
        var parts = parts
        for (index, part) in parts.enumerated() {
            guard let bytes = try part.inlineBytes() else { continue }
            let options = UploadOptions(mediaType: part.mediaType ?? BlobReference.defaultMediaType)
            parts[index].refer(to: try await upload(bytes, options))
        }
        return parts
    }

    /// Moves the content of a large part into a blob. An invalid part is left for the node to refuse.
    func storeIfLarge(part json: JSONValue) async throws -> JSONValue {
        guard json.isLarge, let given = try? TaskPart(json: json) else { return json }
        var part = try await storeFiles(in: [given])[0]
        if let text = part.text, text.utf8.count > BlobReference.largeValueBytes {
            (part.text, part.data) = (nil, .string(text))
        }
        if let data = part.data { part.data = try await storeIfLarge(data) }
        return part.json
    }

    /// Replaces the blobs of file parts by their bytes, for a receiver outside the cluster.
    package func embedFiles(in parts: [TaskPart], maximumBytes: Int = maximumLoadedBytes) async throws -> [TaskPart] {
        var (parts, remainingBytes) = (parts, maximumBytes)
        var contents = try await download(parts.compactMap(\.blob), within: &remainingBytes)[...]
        for index in parts.indices where parts[index].blob != nil { parts[index].embed(contents.removeFirst()) }
        return parts
    }

    /// Replaces each reference in a value by its bytes in Base64, for a receiver that takes only JSON.
    ///
    /// Only the blobs that `task` refers to are read. `value` may have been parsed from a text, and a node does not
    /// check whether the writer of a text may read the blobs that it names.
    package func embedFiles(in value: JSONValue, of task: JSONValue) async throws -> JSONValue {
        let admitted = Set(task.blobReferences.map(\.digest))
        let files = value.blobReferences.filter { admitted.contains($0.digest) }
        var remainingBytes = Self.maximumLoadedBytes
        var contents = try await download(files, within: &remainingBytes)[...]
        return value.replacingBlobReferences {
            admitted.contains($0.digest) ? .string(contents.removeFirst().base64) : nil
        }
    }
}

extension JSONValue {
    /// A reference is never moved, even if it contains many others.
    fileprivate var isLarge: Bool { BlobReference(self) == nil && encoded().count > BlobReference.largeValueBytes }
}
