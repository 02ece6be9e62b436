import HyphaClient
import JSON

/// Copies the blobs that an event refers to, because the target cluster accepts a reference only if it has the bytes.
///
/// A blob passes through a temporary file, so it is verified before the target receives it. If it cannot be copied, the
/// event is still forwarded, with a marker in place of the reference (`BridgedEvent.markingMissing`).
struct BlobCopier {
    /// How long one blob may hold up the later events while its nodes are unreachable or the target is full.
    private static let patience = Duration.seconds(600)

    let source: Client, target: Client
    let log: (String) -> Void

    /// Returns the event to publish.
    ///
    /// - Throws: An error that concerns a whole cluster and not the blob, such as an outage or an expired token.
    func copyBlobs(of event: JSONValue) async throws -> JSONValue {
        var reasons: [String: String] = [:]
        for blob in event.referencedBlobs {
            guard let reason = try await copyOrGiveUp(blob) else { continue }
            log("forwarding the event \(event["id"]?.plain ?? "") without its blob \(blob.digest): \(reason)")
            reasons[blob.digest] = reason
        }
        return reasons.isEmpty ? event : BridgedEvent.markingMissing(reasons, in: event)
    }

    /// Returns nil once the target has the blob, or else the reason.
    private func copyOrGiveUp(_ blob: BlobReference) async throws -> String? {
        let deadline = ContinuousClock.now + Self.patience
        var backoff = Backoff()
        while true {
            do {
                try await copy(blob)
                return nil
            } catch let error as APIError where [400, 403, 404, 413, 415].contains(error.status) || error.isLostBlob {
                return error.message
            } catch  where error is TransferError || (error as? APIError)?.status ?? 0 >= 500 {
                guard .now < deadline else { return "\(error)" }
                log("cannot copy the blob \(blob.digest): \(error); retrying")
                try await backoff.wait()
            }
        }
    }

    /// - Throws: A 403, because without the grant to read a blob, the target would refuse the whole event.
    private func isAtTarget(_ blob: BlobReference) async throws -> Bool {
        var probe = target
        probe.retryTimeout = .zero
        do {
            _ = try await probe.download(blob, range: 0..<1, maximumBytes: 1)
            return true
        } catch  where (error as? APIError)?.status != 403 {
            return false
        }
    }

    private func copy(_ blob: BlobReference) async throws {
        if try await isAtTarget(blob) { return }
        let file = try LocalFile.temporary()
        let served = try await source.stream(
            blob, maximumBytes: LocalFile.maximumBytes, receive: { try file.append($0) })
        let mediaType = blob.mediaType ?? served ?? BlobReference.defaultMediaType
        _ = try await target.upload(file, .init(mediaType: mediaType, digest: blob.digest))
    }
}
