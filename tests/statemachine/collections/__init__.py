"""Tests of the trees and types of collections, without a state machine."""
