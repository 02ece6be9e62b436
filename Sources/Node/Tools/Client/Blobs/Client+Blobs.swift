import JSON
import Transport

extension Client {
    /// Receives the progress of a transfer in bytes. An upload starts from zero again at another node.
    public typealias ProgressHandler = @Sendable (_ transferred: Int, _ total: Int) -> Void

    /// The settings of an upload.
    public struct UploadOptions: Sendable {
        /// The format of the bytes, such as `image/png`.
        public var mediaType: String
        /// The file name that the reference carries.
        public var name: String?
        /// The acknowledgement level, such as `2` or `majority` (docs/reference/storage.md).
        public var ack: String
        /// If set, the node refuses bytes that have another digest.
        public var digest: String?

        /// Creates settings. By default, an upload returns once a second node has the bytes, if one is alive.
        public init(
            mediaType: String = BlobReference.defaultMediaType, name: String? = nil, ack: String = "peer",
            digest: String? = nil
        ) { (self.mediaType, self.name, self.ack, self.digest) = (mediaType, name, ack, digest) }
    }

    /// A download that receives nothing for this long resumes at the next node.
    private static let stallTimeout = Duration.seconds(20)

    // MARK: - Uploads

    /// Stores bytes as a blob. Write the reference into a value within the node's `--blob-grace`, or the blob is deleted.
    public func upload(_ bytes: [UInt8], _ options: UploadOptions = .init(), onProgress: ProgressHandler? = nil)
        async throws -> BlobReference
    {
        try await upload(size: bytes.count, options, onProgress) { Array(bytes[$0...].prefix(LocalFile.chunkBytes)) }
    }

    /// Stores a file as a blob, without loading it into memory.
    public func upload(file path: String, _ options: UploadOptions = .init(), onProgress: ProgressHandler? = nil)
        async throws -> BlobReference
    {
        try await upload(LocalFile.reading(path).seekable(), options, onProgress: onProgress)
    }

    package func upload(_ file: LocalFile, _ options: UploadOptions, onProgress: ProgressHandler? = nil)
        async throws -> BlobReference
    {
        try await upload(size: file.size, options, onProgress) { try file.read(at: $0) }
    }

    private func upload(
        size: Int, _ options: UploadOptions, _ onProgress: ProgressHandler?,
        read: @escaping @Sendable (Int) throws -> [UInt8]
    ) async throws -> BlobReference {
        let body = StreamedBody(size: size, timeout: requestTimeout, read: read, onProgress: onProgress)
        if uploadsForStrictWork {
            do {
                return try await post(body, options, ack: "majority")
            } catch let error as APIError where error.status == 409 {
                // `majority` counts only nodes with a data directory, and this cluster has too few.
            }
        }
        return try await post(body, options, ack: options.ack)
    }

    private func post(_ body: StreamedBody, _ options: UploadOptions, ack: String) async throws -> BlobReference {
        let path = Path("/api/blobs").query(["ack": ack, "digest": options.digest])
        var request = Request(.post, path, retry: .idempotent)
        request.headers = [("Content-Type", BlobReference.contentType(for: options.mediaType))]
        request.stream = body
        // The timeout applies to each piece. The whole upload may be as slow as a node allows, which is 1 KiB/s.
        var client = self
        client.requestTimeout += .seconds(body.size >> 10)
        let response = try await client.send(request)
        guard let stored = BlobReference(try response.json()) else {
            throw ConnectionError(.invalidResponse, response.node, "the body is not a reference to a blob")
        }
        return stored.asFile(mediaType: options.mediaType, name: options.name)
    }

    // MARK: - Downloads

    /// Returns the bytes of a blob, or of a range within it.
    ///
    /// - Throws: ``TransferError`` if there are more than `maximumBytes`, or if a whole blob does not match its digest.
    public func download(
        _ blob: BlobReference, range: Range<Int>? = nil, maximumBytes: Int = .max, onProgress: ProgressHandler? = nil
    ) async throws -> [UInt8] {
        var bytes: [UInt8] = []
        try await stream(blob, range: range, maximumBytes: maximumBytes, onProgress: onProgress) { bytes += $0 }
        return bytes
    }

    /// Saves a blob without loading it into memory. The file appears only once it is complete and matches the digest.
    public func download(_ blob: BlobReference, toFile path: String, onProgress: ProgressHandler? = nil) async throws {
        try await LocalFile.replace(path) { file in
            try await stream(blob, onProgress: onProgress, receive: { try file.append($0) })
        }
    }

    /// Passes a blob to `receive` piece by piece, and returns the media type with which it is served.
    ///
    /// If a node fails, the download resumes at the next one, so no byte is received twice. Without `range`, the digest is
    /// verified after the last piece.
    @discardableResult
    public func stream(
        _ blob: BlobReference, range: Range<Int>? = nil, maximumBytes: Int = .max, onProgress: ProgressHandler? = nil,
        receive: ([UInt8]) async throws -> Void
    ) async throws -> String? {
        guard range?.isEmpty != true else { return nil }
        let hash = range == nil ? SHA256(try OpenSSL.shared.get()) : nil
        var (reader, next) = try await open(blob, range: range)
        let (start, total) = (range?.lowerBound ?? 0, reader.head.contentLength ?? 0)
        guard total <= maximumBytes else {
            throw TransferError(
                "the blob \(blob.digest) has \(total) bytes, but at most \(maximumBytes) can be loaded here; "
                    + "use a smaller one, or download it as a file")
        }
        var received = 0
        while let piece = next {
            hash?.update(piece.span.bytes)
            try await receive(piece)
            received += piece.count
            onProgress?(received, total)
            guard received < total else { break }
            do {
                next = try await reader.next(until: .now + min(requestTimeout, Self.stallTimeout))
            } catch let error as ConnectionError {
                abandon(error.node, after: error)
                (reader, next) = try await open(blob, range: start + received..<start + total)
            }
        }
        guard received == total, hash.map({ "sha256:" + $0.finish().hex == blob.digest }) ?? true else {
            throw TransferError(
                "the bytes from \(reader.connection.node) do not match \(blob.digest); try another node")
        }
        return reader.header("content-type")
    }

    /// Requests a blob and waits for its first piece, so that each attempt either makes progress or counts as a failure.
    private func open(_ blob: BlobReference, range: Range<Int>?) async throws -> (ResponseReader, [UInt8]?) {
        var request = Request(.get, Path(encoded: blob.path))
        if let range { request.headers = [("Range", "bytes=\(range.lowerBound)-\(range.upperBound - 1)")] }
        return try await withFailover(isIdempotent: true) { [request] node in
            try await whileResponsive(node) {
                let deadline = ContinuousClock.now + requestTimeout
                let reader = try await start(request, at: node, until: deadline)
                guard reader.head.status < 300 else { throw try await Response(reader, until: deadline).error }
                guard reader.head.status == (range == nil ? 200 : 206), reader.head.contentLength != nil else {
                    throw ConnectionError(.invalidResponse, node, "it ignores the range, or has no Content-Length")
                }
                return (reader, try await reader.next(until: deadline))
            }
        }
    }
}
