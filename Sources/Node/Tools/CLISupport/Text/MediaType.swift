/// Guesses the media type of a file.
package enum MediaType {
    /// The first bytes of binary formats, as Latin-1. `?` matches any byte (WHATWG MIME Sniffing, section 6).
    private static let signatures = [
        ("\u{89}PNG\r\n", "image/png"), ("\u{ff}\u{d8}\u{ff}", "image/jpeg"), ("GIF8?a", "image/gif"),
        ("RIFF????WEBP", "image/webp"), ("RIFF????WAVE", "audio/wav"), ("OggS\0", "audio/ogg"),
        ("ID3?\0", "audio/mpeg"),
        ("%PDF-", "application/pdf"), ("PK\u{3}\u{4}", "application/zip"), ("\u{1f}\u{8b}", "application/gzip"),
    ]
    private static let extensions = [
        "csv": "text/csv", "gif": "image/gif", "html": "text/html", "jpeg": "image/jpeg", "jpg": "image/jpeg",
        "json": "application/json", "md": "text/markdown", "mp3": "audio/mpeg", "mp4": "video/mp4",
        "pdf": "application/pdf", "png": "image/png", "svg": "image/svg+xml", "txt": "text/plain",
    ]

    package static func of(content bytes: [UInt8]) -> String? {
        signatures.first { bytes.starts(with: $0.0.unicodeScalars) { $1 == "?" || $1.value == $0 } }?.1
    }

    package static func of(fileName name: String) -> String? {
        name.lastIndex(of: ".").flatMap { extensions[name[$0...].dropFirst().lowercased()] }
    }
}
