import Engine
import JSON
import Kit

/// The server's attachment to `POST /api/blobs`. The bytes never reach the core, which instead gets the request twice.
package enum BlobUpload: Sendable {
    /// Before the body is read. The reply 204 lets the server read it. `size` is zero if it is unknown.
    case announced(size: Int)
    /// After the body has been stored. The reply is the client's response.
    case received(StagedBlob)

    /// The media type of a blob with this `Content-Type`. curl and other clients send that of a form by default.
    package static func mediaType(from header: String?) -> String {
        guard let header, header != "application/x-www-form-urlencoded" else { return BlobContents.mediaType }
        return header
    }
}

extension BlobUpload {
    /// Adds to the error of a limit the topics that keep blobs even after a purge of `>`.
    package static func addingPurgeAdvice(to error: NodeError) -> NodeError {
        guard error.code == .limitReached else { return error }
        let advice =
            "; messages, even received ones, and task output keep their blobs until `hypha retention purge` names "
            + "'hypha.direct_messages.>', 'hypha.chats.>' or 'hypha.tasks.*.output'"
        return NodeError(error.code, error.message + advice, field: error.field, retrySeconds: error.retrySeconds)
    }
}
