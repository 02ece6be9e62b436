import Blobs
import CRDT
import Engine
import JSON
import NodeCore
import Transport

/// `POST /api/blobs`: announces the upload to the core, reserves its space, writes the body to a temporary file, and
/// passes that file to the core, whose reply is the response.
final class Upload: ClientTransfer {
    /// The loop checks the caller and the limits after this many bytes. A chunked body, whose size is unknown, can be
    /// this far ahead of its reservation.
    private static let stepBytes = 1 << 20

    /// The bytes that count against the limits until the core has the blob; nil before the upload is admitted.
    private(set) var reservedBytes: Int?
    /// Set when the core has been given the file.
    private(set) var digest: BlobDigest?
    /// A body that was in memory already.
    private let body: [UInt8]
    /// Zero for a chunked body.
    private let declaredSize: Int
    private var writer: BlobWriter?
    private var staged: StagedBlob?

    init(_ call: Call, _ account: ClientAccount, _ store: BlobDirectory, _ transfers: ClientTransfers, body: [UInt8]) {
        self.body = body
        declaredSize = transfers.side.server.unreadBody(of: call.connection)?.length ?? body.count
        super.init(call, account, store, transfers)
    }

    override func start() {
        let request = call.request.attaching(BlobUpload.announced(size: declaredSize))
        side.feed(.request(call.id, request, by: call.credential, after: nil, ack: .local), RawSpan())
    }

    override func take(_ reply: Reply, _ bytes: RawSpan) -> Bool {
        guard reply.status == 204 else { return super.take(reply, bytes) }
        side.recordResponse(call.connection, status: reply.status)
        do {
            try reserve(declaredSize)
            createFile()
        } catch {
            fail(error)
        }
        return true
    }

    override func closeFile() {
        writer = nil
        if let staged = staged.take() { store.discard(staged) }
    }

    private func reserve(_ size: Int) throws(NodeError) {
        try side.accounts.checkAgain(self, addedBytes: size - (reservedBytes ?? 0))
        guard size != reservedBytes else { return }
        try side.accounts.checkSpace(for: size, of: account, besides: transfers.uploads.filter { $0 !== self })
        reservedBytes = size
    }

    private func createFile() {
        let type = BlobUpload.mediaType(from: call.request.parameters.headers["Content-Type"])
        work { [self] in
            let size = declaredSize > 0 ? declaredSize : nil
            writer = try store.makeWriter(owner: account.owner, mediaType: type, expectedSize: size)
            try body.withUnsafeBytes { try writer?.append($0.bytes) }
        } then: { [self] in
            transfers.counters.uploadedBytes += body.count
            if side.server.unreadBody(of: call.connection) == nil { stage() } else { borrowSocket(then: receive) }
        }
    }

    private func receive() {
        let start = writer?.size ?? 0
        work { [self] in
            guard let socket, let writer else { return }
            while socket.hasUnreadBody, writer.size < start + Self.stepBytes {
                try socket.receive { try writer.append($0) }
            }
        } then: { [self] in
            let size = writer?.size ?? 0
            transfers.counters.uploadedBytes += size - start
            try reserve(max(size, declaredSize))
            if socket?.hasUnreadBody == true { receive() } else { stage() }
        }
    }

    private func stage() {
        returnSocket()
        work { [self] in
            staged = try writer.take().map { try store.stage($0) }
        } then: { [self] in
            guard let staged else { return }
            try side.accounts.checkAgain(self)
            digest = staged.info.digest
            let request = call.request.attaching(BlobUpload.received(staged))
            side.feed(.request(call.id, request, by: call.credential, after: call.clock, ack: call.ack), RawSpan())
        }
    }
}
