import Engine
import ServiceKit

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
