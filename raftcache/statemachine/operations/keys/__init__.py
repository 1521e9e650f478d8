"""Operations on one key."""
