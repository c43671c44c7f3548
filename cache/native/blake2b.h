/* Keyed BLAKE2b with a digest of 16 bytes, as hashlib.blake2b(key=key, digest_size=16) computes it.
 *
 * Calling hashlib costs more than hashing a small record. No branch or index depends on the key or the data.
 * Source: RFC 7693, section 3.
 */
#ifndef CACHE_BLAKE2B_H
#define CACHE_BLAKE2B_H

#include <stdbool.h>
#include <stdint.h>
#include <string.h>

#define BLAKE_BLOCK_BYTES 128
#define BLAKE_KEY_BYTES_MAX 64
#define BLAKE_DIGEST_BYTES 16

typedef struct {
    uint64_t h[8];
    uint64_t count; /* Bytes before `block`. No stream reaches 2^64 bytes, so one word is enough. */
    size_t used;    /* Bytes in `block`. A full block waits there, because it may be the last. */
    unsigned char block[BLAKE_BLOCK_BYTES];
} Blake;

static const uint64_t BLAKE_IV[8] = {
    0x6a09e667f3bcc908, 0xbb67ae8584caa73b, 0x3c6ef372fe94f82b, 0xa54ff53a5f1d36f1,
    0x510e527fade682d1, 0x9b05688c2b3e6c1f, 0x1f83d9abfb41bd6b, 0x5be0cd19137e2179,
};

#define BLAKE_ROTATE(x, n) ((x) >> (n) | (x) << (64 - (n)))

#define BLAKE_MIX(a, b, c, d, x, y)                                                                         \
    (v[a] += v[b] + m[x], v[d] = BLAKE_ROTATE(v[d] ^ v[a], 32), v[c] += v[d],                               \
     v[b] = BLAKE_ROTATE(v[b] ^ v[c], 24), v[a] += v[b] + m[y], v[d] = BLAKE_ROTATE(v[d] ^ v[a], 16),       \
     v[c] += v[d], v[b] = BLAKE_ROTATE(v[b] ^ v[c], 63))

/* The arguments are a row of SIGMA. */
#define BLAKE_ROUND(s0, s1, s2, s3, s4, s5, s6, s7, s8, s9, s10, s11, s12, s13, s14, s15)                   \
    (BLAKE_MIX(0, 4, 8, 12, s0, s1), BLAKE_MIX(1, 5, 9, 13, s2, s3), BLAKE_MIX(2, 6, 10, 14, s4, s5),       \
     BLAKE_MIX(3, 7, 11, 15, s6, s7), BLAKE_MIX(0, 5, 10, 15, s8, s9), BLAKE_MIX(1, 6, 11, 12, s10, s11),   \
     BLAKE_MIX(2, 7, 8, 13, s12, s13), BLAKE_MIX(3, 4, 9, 14, s14, s15))

/* Compilers turn this into one load. */
static inline uint64_t
blake_word(const unsigned char *b)
{
    return (uint64_t)b[0] | (uint64_t)b[1] << 8 | (uint64_t)b[2] << 16 | (uint64_t)b[3] << 24
           | (uint64_t)b[4] << 32 | (uint64_t)b[5] << 40 | (uint64_t)b[6] << 48 | (uint64_t)b[7] << 56;
}

static void
blake_compress(uint64_t h[8], const unsigned char *block, uint64_t count, bool is_last)
{
    uint64_t m[16], v[16];
    for (int i = 0; i < 16; i++) {
        m[i] = blake_word(block + 8 * i);
    }
    memcpy(v, h, 64);
    memcpy(v + 8, BLAKE_IV, 64);
    v[12] ^= count;
    v[14] ^= is_last ? UINT64_MAX : 0;
    BLAKE_ROUND(0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15);
    BLAKE_ROUND(14, 10, 4, 8, 9, 15, 13, 6, 1, 12, 0, 2, 11, 7, 5, 3);
    BLAKE_ROUND(11, 8, 12, 0, 5, 2, 15, 13, 10, 14, 3, 6, 7, 1, 9, 4);
    BLAKE_ROUND(7, 9, 3, 1, 13, 12, 11, 14, 2, 6, 5, 10, 4, 0, 15, 8);
    BLAKE_ROUND(9, 0, 5, 7, 2, 4, 10, 15, 14, 1, 11, 12, 6, 8, 3, 13);
    BLAKE_ROUND(2, 12, 6, 10, 0, 11, 8, 3, 4, 13, 7, 5, 15, 14, 1, 9);
    BLAKE_ROUND(12, 5, 1, 15, 14, 13, 4, 10, 0, 7, 6, 3, 9, 2, 8, 11);
    BLAKE_ROUND(13, 11, 7, 14, 12, 1, 3, 9, 5, 0, 15, 4, 8, 6, 2, 10);
    BLAKE_ROUND(6, 15, 14, 9, 11, 3, 0, 8, 12, 2, 13, 7, 1, 4, 10, 5);
    BLAKE_ROUND(10, 2, 8, 4, 7, 6, 1, 5, 15, 11, 9, 14, 3, 12, 13, 0);
    BLAKE_ROUND(0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15);
    BLAKE_ROUND(14, 10, 4, 8, 9, 15, 13, 6, 1, 12, 0, 2, 11, 7, 5, 3);
    for (int i = 0; i < 8; i++) {
        h[i] ^= v[i] ^ v[i + 8];
    }
}

/* The key has at most BLAKE_KEY_BYTES_MAX bytes. */
static void
blake_start(Blake *blake, const void *key, size_t size)
{
    *blake = (Blake){.used = size > 0 ? BLAKE_BLOCK_BYTES : 0};
    memcpy(blake->h, BLAKE_IV, sizeof(blake->h));
    blake->h[0] ^= 0x01010000 | size << 8 | BLAKE_DIGEST_BYTES;
    memcpy(blake->block, key, size);
}

static void
blake_update(Blake *blake, const unsigned char *data, size_t size)
{
    size_t room = BLAKE_BLOCK_BYTES - blake->used;
    if (size > room) {
        memcpy(blake->block + blake->used, data, room);
        blake_compress(blake->h, blake->block, blake->count += BLAKE_BLOCK_BYTES, false);
        blake->used = 0;
        for (data += room, size -= room; size > BLAKE_BLOCK_BYTES; size -= BLAKE_BLOCK_BYTES) {
            blake_compress(blake->h, data, blake->count += BLAKE_BLOCK_BYTES, false);
            data += BLAKE_BLOCK_BYTES;
        }
    }
    memcpy(blake->block + blake->used, data, size);
    blake->used += size;
}

/* Writes the digest of everything so far. More data may follow. */
static void
blake_digest(Blake *blake, unsigned char digest[BLAKE_DIGEST_BYTES])
{
    uint64_t h[8];
    memcpy(h, blake->h, sizeof(h));
    memset(blake->block + blake->used, 0, BLAKE_BLOCK_BYTES - blake->used);
    blake_compress(h, blake->block, blake->count + blake->used, true);
    for (int i = 0; i < BLAKE_DIGEST_BYTES; i++) {
        digest[i] = (unsigned char)(h[i / 8] >> 8 * (i % 8));
    }
}

#endif
